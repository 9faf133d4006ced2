"""`cmlfq`: the causality-aware multi-level feedback queue of the Libra paper.

A bucket is a set of TP sizes for a range of remaining lengths. A trajectory starts in the default bucket, or with
`cmlfq_predict_start` in that of its total length. After a tool return it moves if the mean and 90th percentile of its
remaining length (`libra.policies.causal.tree`) fall into one bucket. A move loses the prefix cache, so it is skipped
when only the old bucket has room. Within a bucket a turn goes to the replica with its prefix, or else to the one with
the fewest turns in flight.

If its bucket is full, a trajectory spills to a bucket with spare capacity and no queue, and stays there until it
moves again. With `cmlfq_spill_ratio`, a trajectory that needs a new replica also spills from a bucket that is crowded
compared with another, and none moves into such a bucket. If its bucket has no ready replica, it
competes for all others. Waiting turns are served by level, then by time in the level. The level grows with the tokens
generated in the bucket and is also the turn's engine priority.

Waiting lowers the level by one every `cmlfq_ageing_s`, counted from when that was due. With L levels no later arrival
overtakes a turn after (L - 1) * cmlfq_ageing_s. Queues inside engines do not age.

Dropped trajectories are skipped in the queues and removed when the entries have doubled. Memory holds the bounded
trees, one rebuild interval of finished trajectories, and those in flight.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from sys import maxsize
from typing import Final, TypeAlias

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action, SubmitTurn
from libra.core.ids import ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView, ReplicaView, TrajectoryView
from libra.policies.causal.history import CompletedTrajectory, Histories
from libra.policies.causal.signals import CausalState, Signals
from libra.policies.causal.tree import PrefixTrees
from libra.policies.routing.buckets import least_for_weight
from libra.policies.routing.cmlfq_config import CmlfqConfig
from libra.policies.routing.placement import became_ready, others_are_waking, wants_replica

Entry: TypeAlias = tuple[float, int, TrajectoryId]
"""In the level since when, in order of arrival among equals, and who."""

Waiting: TypeAlias = tuple[int, float, int, TrajectoryId]
"""The level and its entry."""

IsWaiting: TypeAlias = Callable[[TrajectoryId], bool]

_SWEEP_FROM: Final = 256
"""Entries below which sweeping is not worth its while."""

_CROWDED_FROM: Final = 8
"""Trajectories on a replica below which it is never crowded: so small a batch decodes nearly as fast as one."""


class BucketQueues:
    """Waiting trajectories by bucket and level, with ageing."""

    __slots__ = ("_ageing_s", "_levels", "_next_ticket", "_size", "_sweep_at")

    def __init__(self, num_buckets: int, num_levels: int, ageing_s: float) -> None:
        self._ageing_s = ageing_s
        self._levels: list[list[list[Entry]]] = [[[] for _ in range(num_levels)] for _ in range(num_buckets)]
        self._size = [0] * num_buckets
        self._next_ticket = 0
        self._sweep_at = _SWEEP_FROM

    def __len__(self) -> int:
        return sum(self._size)

    def waiting_in(self, bucket: int) -> int:
        """Entries of a bucket, those of trajectories that have vanished since included."""
        return self._size[bucket]

    def push(
        self, bucket: int, level: int, now: float, trajectory: TrajectoryId, is_waiting: IsWaiting
    ) -> None:
        """One begins to wait, at `now` (never before the last one). It must not wait already."""
        if sum(self._size) >= self._sweep_at:
            self._sweep(is_waiting)
        heappush(self._levels[bucket][level], (now, self._next_ticket, trajectory))
        self._next_ticket += 1
        self._size[bucket] += 1

    def first(self, bucket: int, now: float, is_waiting: IsWaiting) -> Waiting | None:
        """Who goes next; None where nobody waits. The lesser of two buckets' firsts is the one to be served first."""
        levels = self._levels[bucket]
        self._age(levels, now)
        for level, queue in enumerate(levels):
            while queue:
                if is_waiting(queue[0][2]):
                    return level, *queue[0]
                heappop(queue)
                self._size[bucket] -= 1
        return None

    def pop(self, bucket: int, level: int) -> None:
        """The one that `first` has just named waits no longer."""
        heappop(self._levels[bucket][level])
        self._size[bucket] -= 1

    def _age(self, levels: list[list[Entry]], now: float) -> None:
        ageing_s = self._ageing_s
        for level in range(len(levels) - 1, 0, -1):
            queue = levels[level]
            while queue and queue[0][0] + ageing_s <= now:
                since, ticket, trajectory = heappop(queue)
                heappush(levels[level - 1], (since + ageing_s, ticket, trajectory))

    def _sweep(self, is_waiting: IsWaiting) -> None:
        for bucket, levels in enumerate(self._levels):
            for queue in levels:
                queue[:] = [entry for entry in queue if is_waiting(entry[2])]
                heapify(queue)
            self._size[bucket] = sum(map(len, levels))
        self._sweep_at = max(_SWEEP_FROM, 2 * sum(self._size))


TpsOf: TypeAlias = Callable[[int, ClusterView], Sequence[int]]
"""TP degrees for a bucket."""


class _Job:
    """A trajectory under way. base: its output tokens when it entered the bucket. away: it is on a replica that
    belongs to no bucket, and stays there until the next agreement. spilled: it is outside its predicted bucket."""

    __slots__ = ("away", "base", "bucket", "spilled", "states", "why")

    def __init__(self, bucket: int) -> None:
        self.bucket = bucket
        self.base = 0
        self.away = self.spilled = False
        self.why = ""  # what was said when it began to wait
        self.states: list[CausalState] = []

    def enter(self, bucket: int, output_tokens: int) -> None:
        self.bucket = bucket
        self.base = output_tokens
        self.away = self.spilled = False


class Cmlfq:
    """See the module."""

    sets_priorities = True
    ignores = frozenset({ev.TrajectoryArrived, ev.PromptsFetched, ev.SourceExhausted, ev.WeightsPublished})

    def __init__(
        self, config: CmlfqConfig, rng: np.random.Generator, evidence: Iterable[CompletedTrajectory] = ()
    ) -> None:
        buckets = config.cmlfq_buckets
        self._names = [bucket.name for bucket in buckets]
        self._tps = [bucket.tp for bucket in buckets]
        self._bucket_sizes = config.bucket_sizes
        self._limits = [bucket.max_tokens for bucket in buckets]
        self._level_tokens = config.cmlfq_level_tokens
        self._start = config.start_bucket()
        self._predicts_start = config.cmlfq_predict_start
        self._cap = config.max_queue_length
        self._falls_back = config.enable_fallback
        self._spill_ratio = config.cmlfq_spill_ratio if config.enable_fallback else None
        self._interval = config.cmlfq_rebuild_interval
        self._signals = Signals(config.signals())
        self._trees = PrefixTrees(config.trees(), self._signals)
        self._histories = Histories()
        self._completed: list[CompletedTrajectory] = []  # since the last rebuild
        self._jobs: dict[TrajectoryId, _Job] = {}
        self._queues = BucketQueues(len(buckets), len(self._level_tokens) + 1, config.cmlfq_ageing_s)
        self._has_heard_tools = self._has_had_a_choice = self._has_moved = False
        for trajectory in evidence:
            self._trees.insert(trajectory)

    @property
    def idle_because(self) -> str:
        """Why no prediction has sent a trajectory to replicas of another size; empty once one has."""
        if self._has_moved:
            return ""
        if not self._has_had_a_choice:
            return "its replicas all have one size, on which it only balances load"
        if not self._has_heard_tools:
            return "no tool returned a result to predict from"
        return "no prediction pointed to another bucket"

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Place turns that have become ready, and learn from what has ended."""
        finished = self._histories.on_event(event, view)
        if finished is not None:
            self._learn(finished)
        match event:
            case ev.TrajectoryFinished():
                self._jobs.pop(event.trajectory_id, None)
            case ev.ReplicaReady() | ev.ReplicaStopped():
                self._tps = self._bucket_sizes({each.tp for each in view.replicas.values() if each.wanted})
                self._has_had_a_choice |= len(view.tp_degrees()) > 1
                if type(event) is ev.ReplicaReady and others_are_waking(view):
                    return ()
            case _:
                ready = became_ready(event, view)
                if ready is not None:
                    return self._ready(now, event, ready, view)
        return self._drain(now, view) if len(self._queues) else ()

    def _learn(self, trajectory: CompletedTrajectory) -> None:
        completed = self._completed
        completed.append(trajectory)
        if len(completed) >= self._interval:
            for one in completed:
                self._trees.insert(one)
            completed.clear()

    # -- which bucket ----------------------------------------------------------------------------------------

    def _ready(
        self, now: float, event: ev.Event, trajectory: TrajectoryView, view: ClusterView
    ) -> Iterable[Action]:
        job = self._jobs.get(trajectory.trajectory_id)
        if job is None:
            job = self._new_job(trajectory, view)
        if type(event) is ev.ToolReturned:
            self._has_heard_tools = True
            job.states.append(self._signals.state(event.tool_name, event.status, event.payload_tokens))
            why = self._reconsider(job, trajectory, view)
        else:
            why = self._begin(job, trajectory, view) if type(event) is ev.TrajectoryStarted else "again"
        level = bisect_right(self._level_tokens, trajectory.output_tokens - job.base)
        if not len(self._queues):
            chosen = self._choose(trajectory, job, view)
            if chosen is not None:
                return (self._submit(trajectory, level, chosen, why, view),)
        job.why = why
        self._queues.push(job.bucket, level, now, trajectory.trajectory_id, _is_waiting_in(view))
        return self._drain(now, view)

    def _new_job(self, trajectory: TrajectoryView, view: ClusterView) -> _Job:
        jobs = self._jobs
        if len(jobs) > 2 * len(view.trajectories) + 256:  # dropped ones, of which no event tells
            for gone in [known for known in jobs if known not in view.trajectories]:
                del jobs[gone]
        job = jobs[trajectory.trajectory_id] = _Job(self._start)
        return job

    def _begin(self, job: _Job, trajectory: TrajectoryView, view: ClusterView) -> str:
        """The first bucket, of the whole length."""
        if not self._predicts_start:
            return "start"
        target, why = self._agreed(job, trajectory)
        if target is not None:
            self._move(job, target, trajectory, view)
        return why

    def _reconsider(self, job: _Job, trajectory: TrajectoryView, view: ClusterView) -> str:
        """Move where mean and percentile agree; why, or why not."""
        target, why = self._agreed(job, trajectory)
        if target is None:
            return why
        if target == job.bucket and not job.away:
            return why
        home = view.replicas.get(trajectory.replica_id)
        if home is not None and self._has_room(home):
            least = self._least(self._tps[target], view)
            if least is None and target != job.bucket:
                return f"{why}, {self._names[target]} is full"
            if least is not None and self._spill_ratio is not None and home.tp not in self._tps[target]:
                # One that has spilled returns only to less load, or it would move back and forth.
                ratio = 1.0 if job.spilled else self._spill_ratio
                if _is_crowded(view.replicas[least], home, ratio):
                    return f"{why}, {self._names[target]} is crowded"
        if target == job.bucket:
            job.away = False
            return why
        self._move(job, target, trajectory, view)
        return why

    def _move(self, job: _Job, target: int, trajectory: TrajectoryView, view: ClusterView) -> None:
        if not self._has_moved and target != job.bucket:
            ready = set(view.tp_degrees())
            before, after = (ready.intersection(self._own_tps(each, view)) for each in (job.bucket, target))
            self._has_moved = before != after
        job.enter(target, trajectory.output_tokens)

    def _agreed(self, job: _Job, trajectory: TrajectoryView) -> tuple[int | None, str]:
        found = self._trees.lookup(trajectory.prompt_id, job.states)
        if found is None:
            return None, "no match"
        mean, p90 = found.mean, found.p90
        target = self._bucket_of(mean)
        if target == self._bucket_of(p90):
            return target, f"agree {mean:.0f}/{p90}"
        return None, f"disagree {mean:.0f}/{p90}"

    def _bucket_of(self, tokens: float) -> int:
        return min(bisect_left(self._limits, tokens), len(self._limits) - 1)

    # -- which replica ---------------------------------------------------------------------------------------

    def _has_room(self, replica: ReplicaView) -> bool:
        return replica.status is ReplicaStatus.READY and replica.num_turns + replica.peer_turns < self._cap

    def _least(self, tps: Sequence[int], view: ClusterView) -> ReplicaId | None:
        """The ready replica of these TP degrees with the fewest turns in flight, if that is below the cap."""
        found, fewest = None, self._cap
        for tp in tps:
            least = view.least_turns(tp)
            if least is not None and least[1] < fewest:
                found, fewest = least
        return found

    def _own_tps(self, bucket: int, view: ClusterView) -> Sequence[int]:
        """The bucket's TP degrees; all where none of its replicas is ready."""
        tps = self._tps[bucket]
        for tp in tps:
            if view.least_turns(tp) is not None:
                return tps
        return view.tp_degrees()

    def _choose(self, trajectory: TrajectoryView, job: _Job, view: ClusterView) -> ReplicaId | None:
        """Home, else the least loaded of the own bucket, else of all others where that is allowed."""
        tps = self._own_tps(job.bucket, view)
        chosen = self._home_or_least(trajectory, job, tps, view)
        return self._least(view.tp_degrees(), view) if chosen is None and self._falls_back else chosen

    def _home_or_least(
        self, trajectory: TrajectoryView, job: _Job, tps: Sequence[int], view: ClusterView
    ) -> ReplicaId | None:
        home = view.replicas.get(trajectory.replica_id)
        if home is not None and (job.away or home.tp in tps) and self._has_room(home):
            return home.replica_id
        least = self._least(tps, view)
        if least is None or self._spill_ratio is None:
            return least
        own = view.replicas[least]
        if own.num_resident + own.peer_resident < _CROWDED_FROM:
            return least
        idlest = least_for_weight(view, view.least_resident, maxsize)
        other = own if idlest is None else view.replicas[idlest]
        spills = self._has_room(other) and _is_crowded(own, other, self._spill_ratio)
        return other.replica_id if spills else least

    def _submit(
        self, trajectory: TrajectoryView, level: int, replica_id: ReplicaId, why: str, view: ClusterView
    ) -> SubmitTurn:
        job = self._jobs[trajectory.trajectory_id]
        tp = view.replicas[replica_id].tp
        if tp in self._tps[job.bucket]:
            job.away = False
        elif not job.away:
            why = f"fallback from {self._names[job.bucket]}"
            nearest = self._nearest(job.bucket, tp)
            if nearest is None:
                job.away = True
            else:
                job.enter(nearest, trajectory.output_tokens)
            job.spilled = True
        name = self._names[job.bucket]
        reason = f"{name} L{level}: {why}" if level else f"{name}: {why}"
        return SubmitTurn(
            trajectory.trajectory_id, trajectory.turn, replica_id, trajectory.prompt_tokens, level, reason
        )

    def _nearest(self, bucket: int, tp: int) -> int | None:
        """The bucket with this TP degree that is next to another one; the shorter of two."""
        having = [index for index, tps in enumerate(self._tps) if tp in tps]
        return min(having, key=lambda index: abs(index - bucket), default=None)

    # -- who waits -------------------------------------------------------------------------------------------

    def _drain(self, now: float, view: ClusterView) -> Iterator[Action]:
        """Serve those who wait, from their own buckets first; then what room is left, whose ever it is."""
        while (found := self._next(now, view, self._own_tps)) is not None:
            yield self._serve(found, self._own_tps(found[1], view), view)
        if self._falls_back:
            while (found := self._next(now, view, _all_tps)) is not None:
                yield self._serve(found, view.tp_degrees(), view)

    def _next(self, now: float, view: ClusterView, tps_of: TpsOf) -> tuple[Waiting, int] | None:
        """Who goes next among the buckets that find room on these TP degrees, and its bucket."""
        best: tuple[Waiting, int] | None = None
        queues, is_waiting = self._queues, _is_waiting_in(view)
        for bucket in range(len(self._names)):
            if queues.waiting_in(bucket) and self._least(tps_of(bucket, view), view) is not None:
                first = queues.first(bucket, now, is_waiting)
                if first is not None and (best is None or first < best[0]):
                    best = first, bucket
        return best

    def _serve(self, found: tuple[Waiting, int], tps: Sequence[int], view: ClusterView) -> SubmitTurn:
        (level, _, _, trajectory_id), bucket = found
        trajectory = view.trajectories[trajectory_id]
        job = self._jobs[trajectory_id]
        replica_id = self._home_or_least(trajectory, job, tps, view)
        assert replica_id is not None  # `_next` has seen the room
        self._queues.pop(bucket, level)
        return self._submit(trajectory, level, replica_id, f"{job.why}, waited", view)


def _is_crowded(replica: ReplicaView, other: ReplicaView, ratio: float) -> bool:
    """Whether a replica has over `ratio` times the trajectories per GPU that the other would have with one more."""
    load, other_load = (each.num_resident + each.peer_resident for each in (replica, other))
    return load >= _CROWDED_FROM and load * other.tp > ratio * (other_load + 1) * replica.tp


def _all_tps(bucket: int, view: ClusterView) -> Sequence[int]:
    return view.tp_degrees()


def _is_waiting_in(view: ClusterView) -> Callable[[TrajectoryId], bool]:
    trajectories = view.trajectories

    def is_waiting(trajectory_id: TrajectoryId) -> bool:
        trajectory = trajectories.get(trajectory_id)
        return trajectory is not None and wants_replica(trajectory)

    return is_waiting
