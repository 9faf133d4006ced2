"""Simulated waits outside the engines: the queues for sandboxes, tools and rewards, and group rewards."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from math import nan
from typing import TypeAlias

from libra.core import events as ev
from libra.core.actions import DropTrajectory, Step
from libra.core.ids import GroupId, TrajectoryId
from libra.core.ports import Emit
from libra.core.views import ClusterView
from libra.workloads.job_load import EpisodeSlots
from libra.workloads.mix import MixWorkload
from sim.engine.clock import Clock, to_seconds, to_ticks

Ended: TypeAlias = Callable[[float], None]
"""A callback invoked when the work completes, with the seconds that it spent queued."""


@dataclass(slots=True)
class _Pool:
    num_free: int
    waiting: "deque[_Job]" = field(default_factory=lambda: deque[_Job]())


@dataclass(slots=True)
class _Job:
    """A sandbox start, tool call or reward that needs a slot under each concurrency limit in `pools`.

    Slots are acquired in order, and `num_taken` counts those acquired so far.
    """

    pools: list[_Pool]
    duration_t: int
    asked_t: int
    ended: Ended
    num_taken: int = 0
    is_over: bool = False


@dataclass(slots=True)
class _Node:
    """A sandbox node, with its concurrency limits on tool calls and sandbox starts.

    Attributes:
        groups: The trajectories that have a sandbox on this node, by group.
    """

    calls: _Pool | None
    starts: _Pool | None
    groups: dict[int, set[int]] = field(default_factory=dict[int, set[int]])


def _pool(num_slots: int | None) -> _Pool | None:
    return None if num_slots is None else _Pool(num_slots)


class SlotQueues:
    """Simulates an environment's concurrency limits on sandbox starts, tool calls and rewards.

    Work that takes no time needs no slot and should bypass this class.
    """

    def __init__(self, clock: Clock, slots: EpisodeSlots, num_nodes: int) -> None:
        self._clock, self._slots = clock, slots
        self.limits_starts = slots.limits_starts
        self._calls, self._rewards = _pool(slots.calls), _pool(slots.rewards)
        starts = (slots.calls_per_node or slots.calls) if slots.limits_starts else None
        count = 1 if slots.calls_per_node is None else num_nodes
        self._nodes = [_Node(_pool(slots.calls_per_node), _pool(starts)) for _ in range(count)]
        self._node_of: dict[int, _Node] = {}  # By group id.
        self._uses: dict[int, _Job] = {}  # Each trajectory's latest tool call or reward.
        self._next_call_t = 0

    def of(self, group_id: int) -> "SlotQueues | None":
        """Return `self`, since all prompt groups share these queues. This mirrors `SourceQueues.of`."""
        return self

    def start(self, trajectory_id: int, group_id: int, duration_t: int, ended: Ended) -> None:
        """Queue a sandbox start. Dropping the trajectory does not interrupt it."""
        self._advance(self._new_job([self._place(trajectory_id, group_id).starts], duration_t, ended))

    def call(self, trajectory_id: int, group_id: int, duration_t: int, ended: Ended) -> None:
        """Queue a tool call, subject to the concurrency and rate limits."""
        # Take the node's slot first, so that a call waiting on a busy node occupies no job-wide slot.
        use = self._new_job([self._place(trajectory_id, group_id).calls, self._calls], duration_t, ended)
        self._uses[trajectory_id] = use
        if self._slots.calls_per_s is None:
            self._advance(use)
            return
        turn_t = max(self._clock.now, self._next_call_t)
        self._next_call_t = turn_t + to_ticks(1 / self._slots.calls_per_s)
        self._clock.call_later(turn_t - self._clock.now, lambda: self._advance(use))

    def reward(self, trajectory_id: int, group_id: int, duration_t: int, ended: Ended) -> None:
        """Queue the computation of an episode's reward."""
        if self._slots.rewards_are_calls:
            self.call(trajectory_id, group_id, duration_t, ended)
            return
        use = self._uses[trajectory_id] = self._new_job([self._rewards], duration_t, ended)
        self._advance(use)

    def group_reward(self, duration_t: int, ended: Ended) -> None:
        """Queue the computation of a whole group's reward, which counts as one call against the reward limit."""
        self._advance(self._new_job([self._rewards], duration_t, ended))

    def leave(self, trajectory_id: int, group_id: int) -> None:
        """Remove a finished or dropped episode, cancelling any call in flight and freeing its slot immediately."""
        use = self._uses.pop(trajectory_id, None)
        if use is not None and not use.is_over:
            self._release(use)
        node = self._node_of.get(group_id)
        if node is None:
            return
        node.groups[group_id].discard(trajectory_id)
        if not node.groups[group_id]:
            del node.groups[group_id], self._node_of[group_id]

    def _place(self, trajectory_id: int, group_id: int) -> _Node:
        """Assign a trajectory to its group's node, and return that node.

        A new group goes to the node with the fewest groups, with ties broken round-robin.
        """
        node = self._node_of.get(group_id)
        if node is None:
            number = min(range(len(self._nodes)), key=lambda each: len(self._nodes[each].groups))
            node = self._node_of[group_id] = self._nodes.pop(number)
            self._nodes.append(node)
        node.groups.setdefault(group_id, set()).add(trajectory_id)
        return node

    def _new_job(self, pools: list[_Pool | None], duration_t: int, ended: Ended) -> _Job:
        return _Job([each for each in pools if each is not None], duration_t, self._clock.now, ended)

    def _advance(self, use: _Job) -> None:
        """Acquire a slot under each remaining concurrency limit of `use`, in order, and then start its work."""
        if use.is_over:
            return
        for pool in use.pools[use.num_taken :]:
            if not pool.num_free:
                pool.waiting.append(use)
                return
            pool.num_free -= 1
            use.num_taken += 1
        waited_s = to_seconds(self._clock.now - use.asked_t)
        self._clock.call_later(use.duration_t, lambda: self._finish(use, waited_s))

    def _finish(self, use: _Job, waited_s: float) -> None:
        if not use.is_over:
            self._release(use)
            use.ended(waited_s)

    def _release(self, use: _Job) -> None:
        use.is_over = True
        # Release in reverse, so that jobs waiting on the last pool stay ahead of the node's next call.
        for pool in reversed(use.pools[: use.num_taken]):
            pool.num_free += 1
            while pool.num_free and pool.waiting:
                self._advance(pool.waiting.popleft())


class SourceQueues:
    """Tool and reward queues for a job with several data sources. Sources without their own limits share one set."""

    def __init__(self, clock: Clock, mix: MixWorkload, num_nodes: int) -> None:
        shared = mix.slots and SlotQueues(clock, mix.slots, num_nodes)
        own = [each.workload.slots for each in mix.sources.values()]
        self._queues = [SlotQueues(clock, slots, num_nodes) if slots else shared for slots in own]

    def of(self, group_id: int) -> SlotQueues | None:
        """Return the queues of a prompt group's data source, or None if no concurrency limit applies to it."""
        return self._queues[group_id % len(self._queues)]


Queues: TypeAlias = SlotQueues | SourceQueues


def score_group(clock: Clock, queues: Queues | None, duration_t: int, group_id: int, ended: Ended) -> None:
    """Simulate computing one group's reward, subject to the reward concurrency limit if `queues` is given."""
    if (own := queues and queues.of(group_id)) is None:
        clock.call_later(duration_t, partial(ended, 0.0))
    else:
        own.group_reward(duration_t, ended)


class GroupReward:
    """A filter between the environment and the controller that delays rewards until a whole group is scored.

    Args:
        record: The run's recorder, to which `on_step` forwards each event and its resulting actions. It
            receives every step, as it would without this filter.
    """

    send: Emit
    """The callback that delivers events. The driver sets it after construction, because its event loop needs
    `on_step` first.
    """

    def __init__(
        self,
        clock: Clock,
        view: ClusterView,
        duration_s: float,
        record: Callable[[Step], None],
        queues: Queues | None = None,
    ) -> None:
        self._queues = queues
        self._clock = clock
        self._view = view
        self._duration_t = to_ticks(duration_s)
        self._record = record
        self._rewards: dict[GroupId, dict[TrajectoryId, float]] = {}

    def emit(self, event: ev.Event) -> None:
        """Forward an environment event, withholding a finished trajectory's reward until its group is scored."""
        if isinstance(event, ev.TrajectoryFinished):
            group_id = self._view.trajectories[event.trajectory_id].group_id
            self._rewards.setdefault(group_id, {})[event.trajectory_id] = event.reward
            event = replace(event, reward=nan, awaits_reward=True)
        self.send(event)

    def on_step(self, step: Step) -> None:
        """Record a handled event and its actions, then start scoring groups whose trajectories have all ended."""
        self._record(step)
        has_drops = any(isinstance(action, DropTrajectory) for action in step.actions)
        if not (has_drops or isinstance(step.event, ev.TrajectoryFinished)):
            return
        for group_id in list(self._rewards):
            group = self._view.groups.get(group_id)
            if group is None or group.num_finished + group.num_dropped == group.size:
                rewards = self._rewards.pop(group_id)
                if any(each in self._view.trajectories for each in rewards):  # All may have been dropped.
                    score_group(
                        self._clock, self._queues, self._duration_t, group_id, partial(self._score, rewards)
                    )

    def _score(self, rewards: dict[TrajectoryId, float], waited_s: float) -> None:
        for trajectory_id, reward in rewards.items():
            if trajectory_id in self._view.trajectories:
                self.send(ev.TrajectoryScored(trajectory_id, reward, "", waited_s))
