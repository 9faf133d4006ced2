"""The planner's workload forecast: recently finished trajectories, extrapolated by their trend.

Short trajectories finish first, so the latest results are a biased sample. Groups are therefore counted in
start order, up to the first one still in flight. Trends are fitted against a group's *position*, the number
of batches started before it.

Each length is extrapolated to the steps that the next plan will cover, so old data does no harm if lengths
drift. A long history also keeps a few hard prompts from looking like drift. A trend that noise could explain
is discounted or ignored. Tool output sizes and latencies have their own trends, measured per call, so that
trajectories truncated by the context limit do not look like drift.

Memory use is the last `_LOOK_BACK` x `most` trajectories, plus sums for each group in flight.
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
"""Per-trajectory prompt tokens, context tokens, output tokens, turns and wait times: `SolvePlan`'s first five
fields.
"""

_DECAY_STEPS: Final = 64.0
"""The time constant, in train steps, with which a trend forgets old data."""
_LOOK_BACK: Final = 4
"""The number of trajectories stored for each one that is passed to the planner."""
_MIN_STANDARD_ERRORS: Final = 3.0
"""The standard errors by which a slope must differ from zero. Noise exceeds this in 0.3 % of tests."""
_MIN_COUNT_AT_LIMIT: Final = 3
"""The number of trajectories that must share the longest context length for it to count as a context limit.

So many equal lengths are unlikely to be chance.
"""
_MIN_LATENCY_S: Final = 1e-3
_USUAL_SLOPE: Final = 0.015
"""The typical growth of log length per train step: 2.5K to 11.5K tokens in about 100 steps (arXiv 2606.03077)."""


class _Finished(NamedTuple):
    prompt_tokens: int
    context_tokens: int
    output_tokens: int
    num_turns: int
    waits_s: float
    sample_index: int


@dataclass(slots=True)
class _Group:
    """Running sums for the trajectories of one prompt group.

    Attributes:
        position: The number of batches started before this group.
        log_outputs: The sum of log output tokens over its finished trajectories.
        log_payloads, log_latencies: The sums of log result tokens and log latency over its tool calls.
    """

    position: float
    log_outputs: float = 0.0
    num_finished: int = 0
    log_payloads: float = 0.0
    log_latencies: float = 0.0
    num_calls: int = 0


class Trend:
    """An online linear regression of log values on the train step, with exponential forgetting."""

    __slots__ = ("_num", "_step", "_step_squares", "_value", "_value_products", "_value_squares")

    def __init__(self) -> None:
        self._num = self._step = self._value = 0.0
        # Sums of squares and products of the deviations from the means.
        self._step_squares = self._value_products = self._value_squares = 0.0

    def fade(self) -> None:
        """Decay the weight of past observations by one train step."""
        keep = 1.0 - 1.0 / _DECAY_STEPS
        self._num *= keep
        self._step_squares *= keep
        self._value_products *= keep
        self._value_squares *= keep

    def add(self, step: float, value: float) -> None:
        """Add an observation to the regression."""
        self._num += 1.0
        from_step, from_value = step - self._step, value - self._value
        self._step += from_step / self._num
        self._value += from_value / self._num
        self._step_squares += from_step * (step - self._step)
        self._value_products += from_step * (value - self._value)
        self._value_squares += from_value * (value - self._value)

    def change(self, steps: float) -> float:
        """Return the predicted change in log length over `steps` train steps.

        A statistically insignificant slope counts as zero. Any other is shrunk towards zero, the more so the
        larger its error is compared with a typical slope (`_USUAL_SLOPE`).
        """
        if self._num < 3.0 or self._step_squares <= 0.0:
            return 0.0
        slope = self._value_products / self._step_squares
        unexplained = max(0.0, self._value_squares - slope * self._value_products) / (self._num - 2.0)
        error_squared = unexplained / self._step_squares
        if slope**2 <= _MIN_STANDARD_ERRORS**2 * error_squared:
            return 0.0
        confidence = 1.0 - _MIN_STANDARD_ERRORS**2 * error_squared / slope**2
        return steps * slope * confidence * _USUAL_SLOPE**2 / (_USUAL_SLOPE**2 + error_squared)

    def _level(self, step: float) -> float:
        """Return the length at `step`, relative to the length at the mean step of the fit.

        Growth is extrapolated linearly, because lengths in published RL runs grow about linearly, so the fit
        to log lengths would overshoot. Decline is extrapolated exponentially, since a length cannot reach
        zero.
        """
        change = self.change(step - self._step)
        return 1.0 + change if change > 0.0 else exp(change)

    def linear_factor(self, start: float, end: float) -> float:
        """Return the factor by which lengths change between two steps."""
        return self._level(end) / self._level(start)


class LengthHistory:
    """Tracks recently finished trajectories and extrapolates their lengths for the planner.

    Args:
        most: The target number of trajectories to pass to the planner.
        ahead_steps: How many train steps ahead to forecast, counted from the newest started batch.
        batch_size: The trajectories per train step.
        is_linear: Whether to extrapolate growth linearly rather than exponentially.
    """

    def __init__(self, most: int, ahead_steps: float, batch_size: int, is_linear: bool = False) -> None:
        self._is_linear = is_linear
        self._batch_size = batch_size
        self._most = most
        self._ahead_steps = ahead_steps
        # The first prompt's tokens, the total wait so far, the start wait and the reward wait.
        self._live: dict[TrajectoryId, list[float]] = {}
        # Kept because dynamic sampling may drop a group.
        self._views: dict[TrajectoryId, TrajectoryView] = {}
        self._turn_ends_s: dict[TrajectoryId, float] = {}  # Trajectories waiting for their environment.
        self._groups: dict[GroupId, _Group] = {}  # Groups not yet counted, in start order.
        # Each entry is paired with its group's position.
        self._recent: deque[tuple[float, _Finished]] = deque(maxlen=_LOOK_BACK * most)
        self._trend, self._payload_trend, self._latency_trend = Trend(), Trend(), Trend()
        self._start_s = self._calls_s = self._reward_s = 0.0  # Totals over all trajectories so far.
        self._trained_tokens = self._context_tokens = 0
        self._position = 0.0  # The position of the next group.
        # The unfinished groups among those that had started when the first train step ended.
        self._first: set[GroupId] | None = None

    def __len__(self) -> int:
        return len(self._recent)

    @property
    def is_settled(self) -> bool:
        """Whether the run's first groups have all finished. Until then, the history is biased towards short ones."""
        return self._first is not None and not self._first

    @property
    def mean_turn_tokens(self) -> float:
        """The mean number of tokens generated per turn in recent trajectories."""
        turns = sum(done.num_turns for _, done in self._recent)
        return sum(done.output_tokens for _, done in self._recent) / turns if turns else 0.0

    @property
    def trained_ratio(self) -> float:
        """The total tokens of all training sequences so far, divided by the total tokens of the final contexts."""
        return self._trained_tokens / self._context_tokens if self._context_tokens else 1.0

    @property
    def wait_shares(self) -> tuple[float, float]:
        """The fractions of trajectories' waiting time spent on (environment startup, reward computation).

        The remainder is spent on tool calls.
        """
        total_s = self._start_s + self._calls_s + self._reward_s
        return (self._start_s / total_s, self._reward_s / total_s) if total_s else (0.0, 0.0)

    def steps_to_change_by(self, factor: float) -> float:
        """Return the train steps until output length, tool output size or tool latency drifts by `factor`.

        The result is infinite if none of them has a significant trend.
        """
        trends = (self._trend, self._payload_trend, self._latency_trend)
        slope = max(abs(trend.change(1.0)) for trend in trends)
        return log(factor) / slope if slope else inf

    def on_event(self, event: ev.Event, view: ClusterView) -> list[float]:
        """Update the history from an event. Call this on every event.

        Returns:
            After a train step, the mean log output length of each group newly added to the trend. Otherwise
                empty.
        """
        match event:
            case ev.ToolReturned():
                live = self._live.get(event.trajectory_id)
                if live is not None:
                    live[1] += _without_queueing_s(event.latency_s, event.waited_s)
                    self._turn_ends_s.pop(event.trajectory_id, None)
                    self._count_call(event, view)
            case ev.TrajectoryStarted():
                trajectory = view.trajectories.get(event.trajectory_id)
                if trajectory is not None:
                    start_s = _without_queueing_s(trajectory.start_latency_s, event.waited_s)
                    self._live[event.trajectory_id] = [trajectory.prompt_tokens, start_s, start_s, 0.0]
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
        """Measure a trajectory's wait for its reward, which no event reports. Call this before `on_event`."""
        live = self._live.get(event.trajectory_id)
        if live is None:
            return
        if isinstance(event, ev.TurnFinished):
            self._turn_ends_s[event.trajectory_id] = now
        else:
            live[3] = _without_queueing_s(
                now - self._turn_ends_s.pop(event.trajectory_id, now), event.waited_s
            )
            live[1] += live[3]

    def _count_call(self, event: ev.ToolReturned, view: ClusterView) -> None:
        trajectory = view.trajectories.get(event.trajectory_id)
        if trajectory is not None and (group := self._groups.get(trajectory.group_id)) is not None:
            group.log_payloads += log(max(1, event.payload_tokens))
            group.log_latencies += log(max(_MIN_LATENCY_S, event.latency_s - event.waited_s))
            group.num_calls += 1

    def _finished(self, event: ev.TrajectoryFinished, view: ClusterView) -> None:
        live = self._live.pop(event.trajectory_id, None)
        trajectory = self._views.pop(event.trajectory_id, None)
        if live is None or trajectory is None or trajectory.output_tokens < 1:
            return
        # An agent that rewrote its history may end with less context than its first prompt and its outputs.
        context = max(trajectory.prompt_tokens - event.forked_tokens, int(live[0]) + trajectory.output_tokens)
        sizes = (context, trajectory.output_tokens, event.num_turns)
        group = self._groups.get(trajectory.group_id)
        if group is None:
            return
        self._recent.append(
            (group.position, _Finished(int(live[0]), *sizes, live[1], trajectory.sample_index))
        )
        self._trained_tokens += trajectory.prompt_tokens
        self._context_tokens += context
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

    def _unbiased_sample(self) -> list[tuple[float, _Finished]]:
        """Sample about `most` recent trajectories, avoiding a bias towards short ones, which finish first.

        Only groups that started before the oldest unfinished group are used. If they make up under half of
        the history, all groups are used, since a small sample is worse than a biased one.
        """
        until = next((group.position for group in self._groups.values()), self._position)
        counted = [each for each in self._recent if each[0] < until]
        known = counted if 2 * len(counted) >= len(self._recent) else self._recent
        return _whole_groups(known, self._most / len(known))

    def expected(self, view: ClusterView, ahead_steps: float | None = None) -> History:
        """Return a sample of recent trajectory sizes for the planner, extrapolated by trend up to the context limit.

        Args:
            ahead_steps: How many train steps ahead to forecast, or None for the constructor's `ahead_steps`.
        """
        positions, finished = zip(*self._unbiased_sample(), strict=True)
        prompts, contexts, outputs, turns, waits_s, _ = zip(*finished, strict=True)
        until = self._position + (self._ahead_steps if ahead_steps is None else ahead_steps)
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

    def sizes(self, view: ClusterView, ahead_steps: float | None = None) -> TrajectorySizes:
        """Return the extrapolated sample of recent trajectories as input for the step time model.

        Raises:
            UserError: If a length is invalid.
        """
        sizes = TrajectorySizes(*(np.array(column) for column in self.expected(view, ahead_steps)))
        return sizes.with_shares(*self.wait_shares).with_trained_ratio(self.trained_ratio)


def _without_queueing_s(latency_s: float, waited_s: float) -> float:
    """Return a latency minus its queueing time, which the planner models separately for each plan."""
    return max(0.0, latency_s - waited_s) if waited_s else latency_s


def _whole_groups(known: Iterable[tuple[float, _Finished]], share: float) -> list[tuple[float, _Finished]]:
    """Sample a fraction of the groups, keeping each group's trajectories adjacent.

    Incomplete groups come last, so that the list can be cut into groups at multiples of the group size.
    A group keeps the order in which it started. If its samples were in order of finishing, a simulated round-robin
    router would send the longest sample of every group to the same replica.
    """
    groups: dict[float, list[tuple[float, _Finished]]] = {}
    for each in known:
        groups.setdefault(each[0], []).append(each)
    for group in groups.values():
        group.sort(key=lambda each: each[1].sample_index)
    drawn = [group for number, group in enumerate(groups.values()) if number * GOLDEN % 1.0 < share]
    return [each for group in sorted(drawn, key=len, reverse=True) for each in group]


def _is_open(group_id: GroupId, view: ClusterView) -> bool:
    """Return whether a group is still being generated or scored, rather than ready to train on or removed."""
    return group_id in view.groups and group_id not in view.complete_groups


def _context_limit(contexts: tuple[int, ...], view: ClusterView) -> int:
    """Return the context limit in tokens, or 0 if unknown.

    This is the length at which the environment is observed to end episodes, or else the smallest
    `max_model_len`.
    """
    longest = max(contexts)
    if contexts.count(longest) >= _MIN_COUNT_AT_LIMIT:
        return longest
    return min((r.max_model_len for r in view.replicas.values() if r.max_model_len), default=0)
