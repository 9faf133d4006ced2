"""The steps of a transition between two GPU placements, the GPUs that they hold, and their schedule.

A new owner has its GPUs from the start of its step, and an old owner until the end of its step. `Schedule`
makes a step wait for the steps that free its GPUs, and `Holdings` rejects a second owner.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, TypeAlias, assert_never

from libra.core.ids import ReplicaId
from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import TransitionCost
from libra.planner.placement import PlacedReplica, Placement

NO_GPUS: Final[frozenset[int]] = frozenset()
STEP_OF_PLAN: Final = "plan "
"""The prefix of the `reason` of each action in a transition. The plan's version follows it."""


@dataclass(frozen=True, slots=True)
class Drain:
    """A transition step in which a replica finishes its current requests and accepts no new ones."""

    replica: PlacedReplica


@dataclass(frozen=True, slots=True)
class Stop:
    """A transition step that shuts down a replica and frees its GPUs.

    Its remaining requests are aborted and resume elsewhere.
    """

    replica: PlacedReplica


@dataclass(frozen=True, slots=True)
class Start:
    """A transition step that starts a replica's engine on its GPUs."""

    replica: PlacedReplica


@dataclass(frozen=True, slots=True)
class TrainerShare:
    """A trainer's layout and its GPU indices in ascending order."""

    layout: TrainLayout
    gpus: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Resize:
    """A transition step that changes the trainer's layout or GPUs between two train steps."""

    before: TrainerShare
    after: TrainerShare


Change: TypeAlias = Drain | Stop | Start | Resize


@dataclass(frozen=True, slots=True)
class Step:
    """One change in a plan transition, with its dependencies. Steps that are ready run concurrently.

    Attributes:
        after: The numbers of the steps that must finish first.
        duration_s: The expected duration.
        version: The version of the step's plan, or 0 until a `TransitionRun` assigns one.
    """

    number: int
    change: Change
    after: tuple[int, ...] = ()
    duration_s: float = 0.0
    version: int = 0


def taken_by(change: Change) -> frozenset[int]:
    """Return the GPUs that must be free before a transition step (such as a replica start) can begin."""
    match change:
        case Start(replica):
            return frozenset(replica.gpus)
        case Resize(before, after):
            return frozenset(after.gpus) - frozenset(before.gpus)
        case Drain() | Stop():
            return NO_GPUS
        case _:
            assert_never(change)


def freed_by(change: Change) -> frozenset[int]:
    """Return the GPUs that a transition step (such as a replica stop) releases."""
    match change:
        case Stop(replica):
            return frozenset(replica.gpus)
        case Resize(before, after):
            return frozenset(before.gpus) - frozenset(after.gpus)
        case Drain() | Start():
            return NO_GPUS
        case _:
            assert_never(change)


def taken_back_by(change: Change) -> tuple[Change, ...]:
    """Return the sequence of changes that undoes `change`, a replica drain, stop or start, or a trainer resize.

    A drained replica accepts no more requests, so undoing a drain requires a restart.
    """
    match change:
        case Drain(replica):
            return Stop(replica), Start(replica)
        case Stop(replica):
            return (Start(replica),)
        case Start(replica):
            return (Stop(replica),)
        case Resize(before, after):
            return (Resize(after, before),)
        case _:
            assert_never(change)


class Holdings:
    """Tracks the owner of each GPU while the steps of a plan transition are executed."""

    def __init__(self, placement: Placement) -> None:
        self._start = placement
        self._free = set(placement.idle)
        self._trainer = TrainerShare(placement.layout, placement.trainer)
        self._replicas = {replica.replica_id: replica for replica in placement.replicas}
        self._next_replica_id = placement.next_replica_id

    def can_begin(self, change: Change) -> bool:
        """Return whether all GPUs that the change needs are free."""
        return taken_by(change) <= self._free

    def begin(self, change: Change) -> None:
        """Reserve the GPUs that the change needs. Raises ValueError if any of them is not free."""
        taken = taken_by(change)
        if not taken <= self._free:
            raise ValueError(f"{change} takes GPUs {sorted(taken - self._free)}, which are not free")
        self._free -= taken
        match change:
            case Start(replica):
                self._replicas[replica.replica_id] = replica
                self._next_replica_id = max(self._next_replica_id, replica.replica_id + 1)
            case Resize(before, after):
                both = tuple(sorted({*before.gpus, *after.gpus}))
                self._trainer = TrainerShare(before.layout, both)
            case Drain() | Stop():
                pass

    def done(self, change: Change) -> None:
        """Record that the change succeeded, and release the GPUs that it frees."""
        self._free |= freed_by(change)
        match change:
            case Stop(replica):
                del self._replicas[replica.replica_id]
            case Resize(_, after):
                self._trainer = after
            case Drain() | Start():
                pass

    def failed(self, change: Change) -> None:
        """Restore GPU ownership to its state before the failed change began."""
        self._free |= taken_by(change)
        match change:
            case Start(replica):
                del self._replicas[replica.replica_id]
            case Resize(before, _):
                self._trainer = before
            case Drain() | Stop():
                pass

    def has(self, replica_id: ReplicaId) -> bool:
        """Return whether the replica currently owns GPUs."""
        return replica_id in self._replicas

    @property
    def placement(self) -> Placement:
        """A snapshot of the current GPU assignment."""
        return Placement(
            self._start.num_nodes,
            self._start.gpus_per_node,
            self._trainer.layout,
            self._trainer.gpus,
            tuple(self._replicas[replica_id] for replica_id in sorted(self._replicas)),
            self._next_replica_id,
        )


class Schedule:
    """Schedules each step of a plan transition as early as possible, and estimates the total cost.

    Engines are assumed to start with a warm compile cache, as in the simulator. A stop lasts as long as an
    engine needs to release its memory.

    Args:
        remaining_s: The expected remaining time of each request, by replica.
    """

    def __init__(self, costs: TransitionCost, remaining_s: Mapping[ReplicaId, Sequence[float]]) -> None:
        self.steps: list[Step] = []
        self.duration_s = 0.0
        self._costs = costs
        self._remaining_s = remaining_s
        self._end_s: list[float] = []
        self._freed_by: dict[int, int] = {}
        self._owned: list[tuple[float, int]] = []  # (time, change in the number of owned GPUs)
        self._serving: list[tuple[float, int]] = []  # (time, change in the number of GPUs that serve)
        self._pauses: list[tuple[float, float]] = []  # When the trainer stops, and when it continues.
        self._drained: set[PlacedReplica] = set()

    def add(self, change: Change, after: Iterable[int] = ()) -> int:
        """Add a step that waits for the steps in `after` and for its GPUs, and return its number."""
        number = len(self.steps)
        taken = taken_by(change)
        waits_for = {*after, *(self._freed_by[gpu] for gpu in taken if gpu in self._freed_by)}
        begin_s = max((self._end_s[each] for each in waits_for), default=0.0)
        duration_s = self._account_for(change, begin_s)
        end_s = begin_s + duration_s
        self.steps.append(Step(number, change, tuple(sorted(waits_for)), duration_s))
        self._end_s.append(end_s)
        self.duration_s = max(self.duration_s, end_s)
        freed = freed_by(change)
        self._freed_by |= dict.fromkeys(freed, number)
        self._owned += [(begin_s, len(taken)), (end_s, -len(freed))]
        return number

    def retire(
        self,
        replica: PlacedReplica,
        *,
        drain: bool,
        after: Iterable[int] = (),
        stop_after: Iterable[int] = (),
    ) -> int:
        """Schedule a replica's shutdown, after a drain if requested, and return the stop step's number."""
        if drain:
            return self.add(Stop(replica), [self.add(Drain(replica), after), *stop_after])
        return self.add(Stop(replica), [*after, *stop_after])

    def _account_for(self, change: Change, begin_s: float) -> float:
        """Return the expected duration of a change, and note when it interrupts rollout or training."""
        match change:
            case Drain(replica):
                drained = self._costs.drain(self._remaining_s.get(replica.replica_id, ()), replica.tp)
                self._serving.append(
                    (begin_s + drained.seconds - drained.idle_gpu_s / replica.tp, -replica.tp)
                )
                self._drained.add(replica)
                return drained.seconds
            case Stop(replica):
                if replica not in self._drained:
                    self._serving.append((begin_s, -replica.tp))
                return self._costs.sleep_s(replica.tp, 2)
            case Start(replica):
                duration_s = self._costs.start_s(replica.tp, warm=True)
                self._serving.append((begin_s + duration_s, replica.tp))
                return duration_s
            case Resize(before, after):
                resize = self._costs.resize_by_plan(before.layout, after.layout)
                self._pauses.append((begin_s + resize.boot_s, begin_s + resize.total_s))
                return resize.total_s

    def stall_s(self, num_serving: int) -> float:
        """Return the time that the run loses, given the number of GPUs that serve before the transition.

        Rollout and training wait for each other, so the side that is hindered more sets the loss. A paused
        trainer counts in full, and rollout by the fraction of its GPUs that is missing.
        """
        pauses_s = [at_s for pause in self._pauses for at_s in pause]
        times_s = sorted({0.0, self.duration_s, *pauses_s, *(at_s for at_s, _ in self._serving)})
        lost_s = 0.0
        for from_s, until_s in pairwise(times_s):
            is_paused = any(begin_s <= from_s < end_s for begin_s, end_s in self._pauses)
            missing = -sum(change for at_s, change in self._serving if at_s <= from_s)
            if is_paused:
                lost_s += until_s - from_s
            elif missing > 0:
                lost_s += (until_s - from_s) * missing / num_serving
        return lost_s

    def peak_gpus(self, num_owned: int) -> int:
        """Return the peak number of GPUs in use during the transition, given `num_owned` at its start."""
        peak = num_owned
        for _, change in sorted(self._owned):
            num_owned += change
            peak = max(peak, num_owned)
        return peak
