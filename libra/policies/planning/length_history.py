"""What trajectories are like, for the planner: those that have finished lately, carried on by their trend.

Of those that begin together the short ones finish first, so what has just finished is no fair sample. Groups are
therefore counted in the order in which they began, up to the first that is still under way; a group's *position* is
the number of batches begun before it. A run's history `is_settled` when all are over that it began with.

Each length is taken as it would be for those that begin while the next plan is in force. So a long history does no
harm where lengths drift, and where they do not it keeps a few hard prompts from looking like a change. A trend that
noise could explain counts less, or not at all. Tool outputs and tool latencies have trends of their own, taken per
call so that trajectories which the context limit ends early do not look like a change.

Memory: the last `_LOOK_BACK` x `most` trajectories, and a sum for each group under way.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from math import exp, inf, log
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from libra.core import events as ev
from libra.core.ids import GroupId, TrajectoryId
from libra.core.views import ClusterView, TrajectoryView
from libra.planner.history import GOLDEN, TrajectorySizes

History: TypeAlias = tuple[
    tuple[int, ...], tuple[int, ...], tuple[int, ...], tuple[int, ...], tuple[float, ...]
]
"""The first five fields of a `SolvePlan`."""

_MEMORY: Final = 64.0
"""Train steps over which a trend fades."""
_LOOK_BACK: Final = 4
"""Trajectories remembered for each that the planner is given."""
_CLEAR: Final = 3.0
"""Standard errors by which a trend has to differ from none: noise gets there in three looks of a thousand."""
_AT_LIMIT: Final = 3
"""Trajectories that end at the very same longest context, from which on that is no chance."""
_LEAST_LATENCY_S: Final = 1e-3
_USUAL_SLOPE: Final = 0.015
"""Of log lengths, a train step: 2.5K to 11.5K tokens in about a hundred (arXiv 2606.03077)."""


class _Finished(NamedTuple):
    prompt_tokens: int
    context_tokens: int
    output_tokens: int
    num_turns: int
    waits_s: float


@dataclass(slots=True)
class _Group:
    """position: see the module. log_outputs: their sum, over the members that have finished. log_payloads,
    log_latencies: theirs, over its tool calls."""

    position: float
    log_outputs: float = 0.0
    num_finished: int = 0
    log_payloads: float = 0.0
    log_latencies: float = 0.0
    num_calls: int = 0


class Trend:
    """A straight line through values by train step, older ones fading."""

    __slots__ = ("_num", "_step", "_step_squares", "_value", "_value_products", "_value_squares")

    def __init__(self) -> None:
        self._num = self._step = self._value = 0.0
        self._step_squares = self._value_products = self._value_squares = 0.0  # of distances from the means

    def fade(self) -> None:
        """A train step has passed."""
        keep = 1.0 - 1.0 / _MEMORY
        self._num *= keep
        self._step_squares *= keep
        self._value_products *= keep
        self._value_squares *= keep

    def add(self, step: float, value: float) -> None:
        """Take in one more."""
        self._num += 1.0
        from_step, from_value = step - self._step, value - self._value
        self._step += from_step / self._num
        self._value += from_value / self._num
        self._step_squares += from_step * (step - self._step)
        self._value_products += from_step * (value - self._value)
        self._value_squares += from_value * (value - self._value)

    def change(self, steps: float) -> float:
        """By how much log lengths change in so many steps, as far as is certain.

        A slope leans on what is usual, as much as the one measured is uncertain, and one that is not clear is none.
        """
        if self._num < 3.0 or self._step_squares <= 0.0:
            return 0.0
        slope = self._value_products / self._step_squares
        unexplained = max(0.0, self._value_squares - slope * self._value_products) / (self._num - 2.0)
        error_squared = unexplained / self._step_squares
        if slope**2 <= _CLEAR**2 * error_squared:
            return 0.0
        sure = 1.0 - _CLEAR**2 * error_squared / slope**2
        return steps * slope * sure * _USUAL_SLOPE**2 / (_USUAL_SLOPE**2 + error_squared)

    def _level(self, step: float) -> float:
        """Return the length at a step, relative to that at the middle of the fit.

        Published runs grow about linearly, so the line through logarithms would overshoot. Below the middle it is
        kept, since a length cannot fall to zero.
        """
        change = self.change(step - self._step)
        return 1.0 + change if change > 0.0 else exp(change)

    def linear_factor(self, start: float, end: float) -> float:
        """Return the factor by which lengths change between two steps."""
        return self._level(end) / self._level(start)


class LengthHistory:
    """See the module. most: trajectories that the planner is given. ahead_steps: batches beyond the newest for which
    lengths are expected. batch_size: trajectories of a train step. is_linear: trends continue as straight lines.
    keeps_groups: the planner gets whole groups, also those that dynamic sampling drops as they end."""

    def __init__(
        self,
        most: int,
        ahead_steps: float,
        batch_size: int,
        is_linear: bool = False,
        *,
        keeps_groups: bool = False,
    ) -> None:
        self._keeps_groups = keeps_groups
        self._is_linear = is_linear
        self._batch_size = batch_size
        self._most = most
        self._ahead_steps = ahead_steps
        self._live: dict[TrajectoryId, list[float]] = {}  # first prompt's tokens, waits so far, start, reward
        self._views: dict[TrajectoryId, TrajectoryView] = {}  # of the same, if groups are kept whole
        self._turn_ends_s: dict[TrajectoryId, float] = {}  # of those that await their environment
        self._groups: dict[GroupId, _Group] = {}  # in the order in which they began; not counted yet
        self._recent: deque[tuple[float, _Finished]] = deque(maxlen=_LOOK_BACK * most)  # with positions
        self._trend, self._payload_trend, self._latency_trend = Trend(), Trend(), Trend()
        self._start_s = self._calls_s = self._reward_s = 0.0  # of all trajectories so far
        self._position = 0.0  # of the next group
        # Of the groups that had begun when the first step ended, those that are not over.
        self._first: set[GroupId] | None = None

    def __len__(self) -> int:
        return len(self._recent)

    @property
    def is_settled(self) -> bool:
        """Whether all groups that the run began with are over: before that only its short ones are known."""
        return self._first is not None and not self._first

    @property
    def mean_turn_tokens(self) -> float:
        """Generated in a turn."""
        turns = sum(done.num_turns for _, done in self._recent)
        return sum(done.output_tokens for _, done in self._recent) / turns if turns else 0.0

    @property
    def wait_shares(self) -> tuple[float, float]:
        """The parts of all waits so far that were starts, and that were rewards."""
        total_s = self._start_s + self._calls_s + self._reward_s
        return (self._start_s / total_s, self._reward_s / total_s) if total_s else (0.0, 0.0)

    def steps_to_change_by(self, factor: float) -> float:
        """Return the steps in which the fastest clear trend changes its quantity by this factor; inf without one."""
        trends = (self._trend, self._payload_trend, self._latency_trend)
        slope = max(abs(trend.change(1.0)) for trend in trends)
        return log(factor) / slope if slope else inf

    def on_event(self, event: ev.Event, view: ClusterView) -> list[float]:
        """Follow trajectories; to be called with every event. Returns mean log outputs of groups newly counted."""
        match event:
            case ev.ToolReturned():
                live = self._live.get(event.trajectory_id)
                if live is not None:
                    live[1] += _own_s(event.latency_s, event.waited_s)
                    self._turn_ends_s.pop(event.trajectory_id, None)
                    self._count_call(event, view)
            case ev.TrajectoryStarted():
                trajectory = view.trajectories.get(event.trajectory_id)
                if trajectory is not None:
                    start_s = _own_s(trajectory.start_latency_s, event.waited_s)
                    self._live[event.trajectory_id] = [trajectory.prompt_tokens, start_s, start_s, 0.0]
                    if self._keeps_groups:
                        self._views[event.trajectory_id] = trajectory
                    if trajectory.group_id not in self._groups:
                        self._groups[trajectory.group_id] = _Group(self._position)
                        self._position += view.groups[trajectory.group_id].size / self._batch_size
            case ev.TrajectoryFinished():
                self._finished(event, view)
            case ev.TrainStepFinished():
                return self._after_step(view)
            case _:
                pass
        return []

    def time_reward(self, now: float, event: ev.TurnFinished | ev.TrajectoryFinished) -> None:
        """Count the wait for a reward, whose length no event states. To be called before `on_event`."""
        live = self._live.get(event.trajectory_id)
        if live is None:
            return
        if isinstance(event, ev.TurnFinished):
            self._turn_ends_s[event.trajectory_id] = now
        else:
            live[3] = _own_s(now - self._turn_ends_s.pop(event.trajectory_id, now), event.waited_s)
            live[1] += live[3]

    def _count_call(self, event: ev.ToolReturned, view: ClusterView) -> None:
        trajectory = view.trajectories.get(event.trajectory_id)
        if trajectory is not None and (group := self._groups.get(trajectory.group_id)) is not None:
            group.log_payloads += log(max(1, event.payload_tokens))
            group.log_latencies += log(max(_LEAST_LATENCY_S, event.latency_s - event.waited_s))
            group.num_calls += 1

    def _finished(self, event: ev.TrajectoryFinished, view: ClusterView) -> None:
        live = self._live.pop(event.trajectory_id, None)
        trajectory = self._views.pop(event.trajectory_id, None) or view.trajectories.get(event.trajectory_id)
        if live is None or trajectory is None or trajectory.output_tokens < 1:
            return
        # An agent that rewrote its history may end with less context than its first prompt and its outputs.
        context = max(trajectory.prompt_tokens - event.forked_tokens, int(live[0]) + trajectory.output_tokens)
        sizes = (context, trajectory.output_tokens, event.num_turns)
        group = self._groups.get(trajectory.group_id)
        if group is None:
            return
        self._recent.append((group.position, _Finished(int(live[0]), *sizes, live[1])))
        self._start_s += live[2]
        self._calls_s += max(0.0, live[1] - live[2] - live[3])
        self._reward_s += live[3]
        group.log_outputs += log(trajectory.output_tokens)
        group.num_finished += 1

    def _after_step(self, view: ClusterView) -> list[float]:
        for gone in [known for known in self._live if known not in view.trajectories]:
            del self._live[gone]
            self._views.pop(gone, None)
            self._turn_ends_s.pop(gone, None)
        begun = self._first if self._first is not None else view.groups
        self._first = {each for each in begun if _is_open(each, view) and view.groups[each].num_started}
        for trend in (self._trend, self._payload_trend, self._latency_trend):
            trend.fade()
        means: list[float] = []
        for group_id, group in list(self._groups.items()):
            if _is_open(group_id, view):
                break
            del self._groups[group_id]
            if group.num_finished:
                means.append(group.log_outputs / group.num_finished)
                self._trend.add(group.position, means[-1])
            if group.num_calls:
                self._payload_trend.add(group.position, group.log_payloads / group.num_calls)
                self._latency_trend.add(group.position, group.log_latencies / group.num_calls)
        return means

    def _fair_sample(self) -> list[tuple[float, _Finished]]:
        """Of groups that are counted; of all while these are the smaller part, since few say less than short ones."""
        until = next((group.position for group in self._groups.values()), self._position)
        counted = [each for each in self._recent if each[0] < until]
        known = counted if 2 * len(counted) >= len(self._recent) else self._recent
        share = self._most / len(known)
        if self._keeps_groups:
            return _whole_groups(known, share)
        return [each for number, each in enumerate(known) if number * GOLDEN % 1.0 < share]

    def expected(self, view: ClusterView) -> History:
        """One entry a trajectory, as `SolvePlan` has them; no context is longer than the limit."""
        positions, finished = zip(*self._fair_sample(), strict=True)
        prompts, contexts, outputs, turns, waits_s = zip(*finished, strict=True)
        until = self._position + self._ahead_steps
        factors, payload_factors, latency_factors = (
            {position: self._factor(trend, position, until) for position in set(positions)}
            for trend in (self._trend, self._payload_trend, self._latency_trend)
        )
        longest = _context_limit(contexts, view)
        grown: list[int] = []
        for position, output, context in zip(positions, outputs, contexts, strict=True):
            room = max(0, longest - context) if longest else output
            grown.append(max(1, min(round(output * factors[position]), output + room)))
        longer: list[int] = []
        for position, done, output in zip(positions, finished, grown, strict=True):
            context = done.context_tokens + output - done.output_tokens
            payloads = max(0, done.context_tokens - done.output_tokens - done.prompt_tokens)
            room = max(0, longest - context) if longest else payloads
            longer.append(context + min(round(payloads * (payload_factors[position] - 1.0)), room))
        waits = tuple(wait_s * latency_factors[at] for at, wait_s in zip(positions, waits_s, strict=True))
        return prompts, tuple(longer), tuple(grown), turns, waits

    def _factor(self, trend: Trend, start: float, end: float) -> float:
        return trend.linear_factor(start, end) if self._is_linear else exp(trend.change(end - start))

    def sizes(self, view: ClusterView) -> TrajectorySizes:
        """The same for the model of a step. Raises UserError for lengths that none can have."""
        sizes = TrajectorySizes(*(np.array(column) for column in self.expected(view)))
        return sizes.with_shares(*self.wait_shares)


def _own_s(latency_s: float, waited_s: float) -> float:
    """Return a latency without its wait for a slot, which the planner works out itself for each plan."""
    return max(0.0, latency_s - waited_s) if waited_s else latency_s


def _whole_groups(known: Iterable[tuple[float, _Finished]], share: float) -> list[tuple[float, _Finished]]:
    """Return this share of the groups, siblings side by side. Short groups come last, to shift no others."""
    groups: dict[float, list[tuple[float, _Finished]]] = {}
    for each in known:
        groups.setdefault(each[0], []).append(each)
    drawn = [group for number, group in enumerate(groups.values()) if number * GOLDEN % 1.0 < share]
    return [each for group in sorted(drawn, key=len, reverse=True) for each in group]


def _is_open(group_id: GroupId, view: ClusterView) -> bool:
    """Whether some of its lengths are still to come. Those of a group that awaits the trainer are not."""
    return group_id in view.groups and group_id not in view.complete_groups


def _context_limit(contexts: tuple[int, ...], view: ClusterView) -> int:
    """Tokens at which the environment is seen to end episodes, else what every replica takes; 0 where unknown."""
    longest = max(contexts)
    if contexts.count(longest) >= _AT_LIMIT:
        return longest
    return min((r.max_model_len for r in view.replicas.values() if r.max_model_len), default=0)
