"""Plans and runs the transition between two placements, with rollback.

`plan_transition` orders the steps (`Drain`, `Stop`, `Start`, `Resize`), each of which is one driver action, and
estimates their cost. Only `restart_all` touches replicas that both plans have.

| strategy | order |
|---|---|
| `diff` | what has room beside the old replicas starts first; then these go, and the rest starts on their GPUs |
| `prewarm` | all new replicas start beside the old ones, which serve until then; without room, another strategy |
| `blue_green` | the same, but the old ones take no more turns from the beginning; refused without room |
| `restart_all` | every replica stops, then every replica of the new plan starts |
| `cluster_swap` | the trainer gives GPUs up, old replicas stop, new ones start, the trainer gets GPUs |

A new owner holds its GPUs from the start of its step, an old one until the end of its step. `Schedule` makes a step
wait for those that free its GPUs, and `Holdings` rejects a second owner.

`TransitionRun` returns the steps to begin from `start`, `done` and `failed`. After a failure it lets running steps
end and undoes the finished ones in reverse order, which restores the old GPUs and ids. If an undo fails
`UNDO_ATTEMPTS` times, it undoes what it still can and ends as `broken`; `placement` is then the start of the next
transition.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, Literal, TypeAlias, assert_never

from libra.core.errors import UserError
from libra.core.ids import ReplicaId
from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import TransitionCost
from libra.planner.placement import PlacedReplica, Placement, place
from libra.planner.plan import Plan

NO_GPUS: Final[frozenset[int]] = frozenset()
STEP_OF_PLAN: Final = "plan "
"""With the plan's version, the `reason` of each action of a transition."""


@dataclass(frozen=True, slots=True)
class Drain:
    """The replica finishes its turns and gets no more."""

    replica: PlacedReplica


@dataclass(frozen=True, slots=True)
class Stop:
    """The replica's engine ends, and its GPUs are free; turns still on it are aborted and taken up elsewhere."""

    replica: PlacedReplica


@dataclass(frozen=True, slots=True)
class Start:
    """An engine comes up on these GPUs."""

    replica: PlacedReplica


@dataclass(frozen=True, slots=True)
class TrainerShare:
    """A trainer's layout and its GPUs, ascending."""

    layout: TrainLayout
    gpus: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Resize:
    """The trainer goes from one layout or set of GPUs to another, between two train steps."""

    before: TrainerShare
    after: TrainerShare


Change: TypeAlias = Drain | Stop | Start | Resize


@dataclass(frozen=True, slots=True)
class Step:
    """A change that may begin when the steps numbered `after` are done; those whose `after` is done run together.

    version: of the plan that it belongs to; 0 before a run of it gives it one. duration_s: expected.
    """

    number: int
    change: Change
    after: tuple[int, ...] = ()
    duration_s: float = 0.0
    version: int = 0


def taken_by(change: Change) -> frozenset[int]:
    """GPUs that have to be free for it."""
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
    """GPUs that are free after it."""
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
    """What undoes it, in order. A drained replica takes no turns any more, so it has to start again."""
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
    """Who owns which GPU, step by step, from a placement on."""

    def __init__(self, placement: Placement) -> None:
        self._start = placement
        self._free = set(placement.idle)
        self._trainer = TrainerShare(placement.layout, placement.trainer)
        self._replicas = {replica.replica_id: replica for replica in placement.replicas}
        self._next_replica_id = placement.next_replica_id

    def can_begin(self, change: Change) -> bool:
        """Whether all GPUs that it takes are free."""
        return taken_by(change) <= self._free

    def begin(self, change: Change) -> None:
        """What comes owns its GPUs from now on. Raises ValueError where somebody else does."""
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
        """What goes owns its GPUs no more."""
        self._free |= freed_by(change)
        match change:
            case Stop(replica):
                del self._replicas[replica.replica_id]
            case Resize(_, after):
                self._trainer = after
            case Drain() | Start():
                pass

    def failed(self, change: Change) -> None:
        """Nothing of it took effect: all is as before its begin."""
        self._free |= taken_by(change)
        match change:
            case Start(replica):
                del self._replicas[replica.replica_id]
            case Resize(before, _):
                self._trainer = before
            case Drain() | Stop():
                pass

    def has(self, replica_id: ReplicaId) -> bool:
        """Whether the replica owns GPUs."""
        return replica_id in self._replicas

    @property
    def placement(self) -> Placement:
        """All of it at this moment."""
        return Placement(
            self._start.num_nodes,
            self._start.gpus_per_node,
            self._trainer.layout,
            self._trainer.gpus,
            tuple(self._replicas[replica_id] for replica_id in sorted(self._replicas)),
            self._next_replica_id,
        )


class Schedule:
    """Orders the steps of a transition. Each step begins as early as it may.

    remaining_s: expected seconds that the turns on each replica still take. Engines start with a compile cache, as
    the simulator's do; a stop takes what an engine needs to give its memory back.
    """

    def __init__(self, costs: TransitionCost, remaining_s: Mapping[ReplicaId, Sequence[float]]) -> None:
        self.steps: list[Step] = []
        self.duration_s = 0.0
        self._costs = costs
        self._remaining_s = remaining_s
        self._end_s: list[float] = []
        self._freed_by: dict[int, int] = {}
        self._owned: list[tuple[float, int]] = []  # when how many GPUs find an owner or lose one
        self._away_since_s: dict[int, float] = {}  # GPUs that worked before
        self._lost_gpu_s = 0.0

    def add(self, change: Change, after: Iterable[int] = ()) -> int:
        """The number of the new step, which waits for those numbered `after` and for its GPUs."""
        number = len(self.steps)
        taken = taken_by(change)
        waits_for = {*after, *(self._freed_by[gpu] for gpu in taken if gpu in self._freed_by)}
        begin_s = max((self._end_s[each] for each in waits_for), default=0.0)
        duration_s = self._count(change, begin_s)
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
        """The replica goes, after its last turn where `drain`. The number of its stop."""
        if drain:
            return self.add(Stop(replica), [self.add(Drain(replica), after), *stop_after])
        return self.add(Stop(replica), [*after, *stop_after])

    def _count(self, change: Change, begin_s: float) -> float:
        """Seconds that it takes; notes which GPUs do not work meanwhile."""
        match change:
            case Drain(replica):
                drained = self._costs.drain(self._remaining_s.get(replica.replica_id, ()), replica.tp)
                self._lost_gpu_s += drained.idle_gpu_s
                self._leave(replica.gpus, begin_s + drained.seconds)
                return drained.seconds
            case Stop(replica):
                self._leave(replica.gpus, begin_s)
                return self._costs.sleep_s(replica.tp, 2)
            case Start(replica):
                duration_s = self._costs.start_s(replica.tp, warm=True)
                self._return(replica.gpus, begin_s + duration_s)
                return duration_s
            case Resize(before, after):
                resize = self._costs.resize_by_plan(before.layout, after.layout)
                self._lost_gpu_s += resize.stall_s * len(before.gpus)
                self._return(after.gpus, begin_s + resize.total_s)
                self._leave(freed_by(change), begin_s + resize.total_s)
                return resize.total_s

    def _leave(self, gpus: Iterable[int], at_s: float) -> None:
        for gpu in gpus:
            self._away_since_s.setdefault(gpu, at_s)

    def _return(self, gpus: Iterable[int], at_s: float) -> None:
        self._lost_gpu_s += sum(
            at_s - self._away_since_s.pop(gpu) for gpu in gpus if gpu in self._away_since_s
        )

    def lost_gpu_s(self) -> float:
        """GPU-seconds of GPUs that worked before and do not, until they work again or all is over."""
        return self._lost_gpu_s + sum(self.duration_s - since_s for since_s in self._away_since_s.values())

    def peak_gpus(self, num_owned: int) -> int:
        """Most GPUs that have an owner at any moment, if `num_owned` have one before."""
        peak = num_owned
        for _, change in sorted(self._owned):
            num_owned += change
            peak = max(peak, num_owned)
        return peak


Strategy: TypeAlias = Literal["diff", "restart_all", "blue_green", "prewarm", "cluster_swap"]


@dataclass(frozen=True, slots=True)
class TransitionConfig:
    """How a plan is applied, with the manual's names.

    runtime_rollout_reconfigure_strategy: see the module. runtime_prewarm_no_spare_fallback_strategy: what `prewarm`
    does where new replicas have no room beside the old ones. runtime_drain_before_reconfigure: old replicas finish
    their turns before they stop; without it these are aborted and taken up elsewhere.
    """

    runtime_rollout_reconfigure_strategy: Strategy = "diff"
    runtime_prewarm_no_spare_fallback_strategy: Literal["diff", "restart_all", "cluster_swap"] = "restart_all"
    runtime_drain_before_reconfigure: bool = True


@dataclass(frozen=True, slots=True)
class Transition:
    """Steps from one placement to the next; each stands behind those that it has to wait for.

    strategy: the one taken. duration_s: expected, all steps begun as early as they may. lost_gpu_s: GPU-seconds of
    GPUs that worked before and do not, until they work again or the change is over. peak_gpus: most that are owned at
    any moment. touched: replicas that stop, start or both. resizes_trainer: whether the trainer gets another layout
    or other GPUs. note: one line on what the strategy could not do, or nothing.
    """

    strategy: Strategy
    before: Placement
    after: Placement
    steps: tuple[Step, ...]
    duration_s: float
    lost_gpu_s: float
    peak_gpus: int
    touched: frozenset[ReplicaId]
    resizes_trainer: bool
    note: str


def plan_transition(
    current: Placement,
    plan: Plan,
    costs: TransitionCost,
    config: TransitionConfig = TransitionConfig(),
    remaining_s: Mapping[ReplicaId, Sequence[float]] | None = None,
) -> Transition:
    """Steps from `current` to `plan`.

    remaining_s: expected seconds that the turns on each replica still take; replicas left out are idle.
    Raises UserError where the plan does not fit, or where `blue_green` finds no room.
    """
    strategy, after, note = _choose(current, plan, config)
    schedule = Schedule(costs, remaining_s or {})
    num_waiting = _order(strategy, current, after, schedule, drain=config.runtime_drain_before_reconfigure)
    if strategy == "diff" and num_waiting:
        waiting = f"diff: {num_waiting} GPUs of new replicas are in use, so old ones stop first; spare ones avoid it"
        note = f"{note}; {waiting}" if note else waiting
    changes = [step.change for step in schedule.steps]
    return Transition(
        strategy,
        current,
        after,
        tuple(schedule.steps),
        schedule.duration_s,
        schedule.lost_gpu_s(),
        schedule.peak_gpus(current.num_gpus - len(current.idle)),
        frozenset(each.replica.replica_id for each in changes if not isinstance(each, Resize)),
        any(isinstance(each, Resize) for each in changes),
        note,
    )


def _choose(current: Placement, plan: Plan, config: TransitionConfig) -> tuple[Strategy, Placement, str]:
    """The strategy that can be taken, the placement that it leads to, and a note if it is another one."""
    strategy = config.runtime_rollout_reconfigure_strategy
    if strategy in ("restart_all", "cluster_swap"):
        return strategy, place(plan, current, current), ""
    try:
        return strategy, place(plan, current, current, beside=True), ""
    except UserError as error:
        after = place(plan, current, current)
        if strategy == "diff":
            return strategy, after, ""
        if strategy == "blue_green":
            raise UserError(
                (
                    "runtime_rollout_reconfigure_strategy: blue_green needs spare GPUs (",
                    error,
                    "); use cluster_swap",
                )
            ) from None
        fallback = config.runtime_prewarm_no_spare_fallback_strategy
        return fallback, after, f"prewarm needs spare GPUs ({error}): {fallback} instead"


def _order(
    strategy: Strategy, before: Placement, after: Placement, schedule: Schedule, *, drain: bool
) -> int:
    """The steps of a strategy. Returns how many GPUs of new replicas wait for old ones to stop."""
    in_turn = strategy in ("restart_all", "cluster_swap")  # all stop, then all start
    kept: set[PlacedReplica] = set()
    if strategy != "restart_all":
        kept = set(before.replicas) & set(after.replicas)
    old = [replica for replica in before.replicas if replica not in kept]
    new = [replica for replica in after.replicas if replica not in kept]
    resize = Resize(*(TrainerShare(each.layout, each.trainer) for each in (before, after)))
    gets, gives = taken_by(resize), freed_by(resize)
    resized = {schedule.add(resize)} if resize.before != resize.after and not gets else set[int]()

    # What needs no GPU of an old replica starts beside them.
    in_use = (gives if gets else NO_GPUS).union(*(replica.gpus for replica in old))
    beside = [replica for replica in new if not in_turn and in_use.isdisjoint(replica.gpus)]
    late = [replica for replica in new if replica not in beside]
    started = {schedule.add(Start(replica)) for replica in beside}

    # Old replicas go; with `diff` first those whose GPUs somebody waits for.
    wanted = gets.union(*(replica.gpus for replica in late))
    in_the_way = [each for each in old if strategy != "diff" or not wanted.isdisjoint(each.gpus)]
    go_after = {"cluster_swap": resized, "diff": started, "prewarm": started}.get(strategy, ())
    stop_after = started if strategy == "blue_green" else ()
    stopped = {
        schedule.retire(each, drain=drain, after=go_after, stop_after=stop_after) for each in in_the_way
    }

    # Their GPUs find new owners.
    resizes_last = strategy == "cluster_swap" and not gives
    if gets and not resizes_last:
        schedule.add(resize)
    started |= {schedule.add(Start(replica), stopped if in_turn else ()) for replica in late}
    for replica in old:
        if replica not in in_the_way:
            schedule.retire(replica, drain=drain, after=started)
    if gets and resizes_last:
        schedule.add(resize, started)
    return sum(replica.tp for replica in late)


UNDO_ATTEMPTS: Final = 3


class Outcome(StrEnum):
    """How far a run is, or how it ended."""

    RUNNING = "running"
    APPLIED = "applied"
    RESTORED = "restored"
    BROKEN = "broken"


class _Status(StrEnum):
    WAITING = "waiting"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    UNDOING = "undoing"
    UNDONE = "undone"
    STUCK = "stuck"


_TAKEN_BACK: Final = (_Status.WAITING, _Status.FAILED, _Status.UNDONE, _Status.STUCK)
"""Nothing of such a step is left, or nothing can be done about it."""


@dataclass(frozen=True, slots=True)
class ActivePlan:
    """The plan that runs, and its version: higher for each plan that anybody tried to apply."""

    version: int
    plan: Plan


class TransitionRun:
    """A transition in progress. Steps of another version, and those that ended before, are not heard.

    A drain that takes too long is ended by calling `done` for it: the stop that follows aborts what is left.
    """

    def __init__(self, transition: Transition, active: ActivePlan, version: int) -> None:
        if version <= active.version:
            raise ValueError(f"version {version} of a plan must be above {active.version}, the active one's")
        self.transition = transition
        self.version = version
        self._active = active
        self._steps = [replace(step, version=version) for step in transition.steps]
        self._status = [_Status.WAITING] * len(self._steps)
        self._followers: list[list[int]] = [[] for _ in self._steps]
        for step in self._steps:
            for number in step.after:
                self._followers[number].append(step.number)
        self._holdings = Holdings(transition.before)
        self._next_number = len(self._steps)
        self._under_way: dict[int, int] = {}  # numbers of steps, and those of the transition's that they undo
        self._way_back: dict[int, list[Change]] = {}
        self._failures: Counter[int] = Counter()
        self._drained: set[ReplicaId] = set()
        self._lost: set[ReplicaId] = set()
        self._begun = False
        self._undoing = False

    # What a policy sees

    @property
    def outcome(self) -> Outcome:
        """`running` until `finished`."""
        if self._under_way or not self._begun:
            return Outcome.RUNNING
        if not self._undoing:
            return Outcome.APPLIED
        return Outcome.BROKEN if _Status.STUCK in self._status else Outcome.RESTORED

    @property
    def finished(self) -> bool:
        """Whether no step is under way and none will follow."""
        return self.outcome is not Outcome.RUNNING

    @property
    def active(self) -> ActivePlan:
        """The old plan until all of the new one is applied."""
        if self.outcome is Outcome.APPLIED:
            return ActivePlan(self.version, self.transition.after.plan)
        return self._active

    @property
    def placement(self) -> Placement:
        """Who owns which GPU now."""
        return self._holdings.placement

    @property
    def lost(self) -> frozenset[ReplicaId]:
        """Replicas that died on the way and own their GPUs still: to be started again when the run is finished."""
        return frozenset(each for each in self._lost if self._holdings.has(each))

    # What a policy says

    def start(self) -> tuple[Step, ...]:
        """Steps to begin now. None if the plans are the same: then it is finished."""
        self._begun = True
        return () if self._undoing else self._go_on(range(len(self._steps)))

    def done(self, step: Step) -> tuple[Step, ...]:
        """A step has ended with success. Steps to begin now."""
        number = self._end(step)
        return () if number is None else self._succeed(step.change, number)

    def failed(self, step: Step) -> tuple[Step, ...]:
        """A step has ended without any effect. Steps to begin now: those that lead back."""
        number = self._end(step)
        if number is None:
            return ()
        if self._is_gone(step.change):
            return self._succeed(step.change, number)
        self._holdings.failed(step.change)
        if self._status[number] is _Status.RUNNING:
            self._status[number] = _Status.FAILED
            return self._turn_back(self._steps[number].after)
        self._failures[number] += 1
        if self._failures[number] >= UNDO_ATTEMPTS:
            self._status[number] = _Status.STUCK
            return self._go_back(self._steps[number].after)
        return self._continue_back(number)

    def replica_lost(self, replica_id: ReplicaId) -> None:
        """A replica has died. To be said before the failure of its step: one that had to go is gone.

        Nobody else may start a replica of `transition.touched` before the run is finished.
        """
        if replica_id in self.transition.touched:
            self._lost.add(replica_id)

    def abandon(self) -> tuple[Step, ...]:
        """The new plan is not wanted any more. Steps to begin now: those that lead back."""
        return () if self.finished else self._turn_back(())

    # How it goes on

    def _end(self, step: Step) -> int | None:
        """The number of the transition's step that it is or takes back; None for a late message."""
        if step.version != self.version or step.number not in self._under_way:
            return None
        return self._under_way.pop(step.number)

    def _succeed(self, change: Change, number: int) -> tuple[Step, ...]:
        self._apply(change)
        if self._status[number] is _Status.UNDOING:
            self._way_back[number].pop(0)
            self._failures[number] = 0
            return self._continue_back(number)
        self._status[number] = _Status.DONE
        return self._go_back([number]) if self._undoing else self._go_on(self._followers[number])

    def _apply(self, change: Change) -> None:
        self._holdings.done(change)
        if isinstance(change, Drain):
            self._drained.add(change.replica.replica_id)
        elif isinstance(change, Stop):
            self._drained.discard(change.replica.replica_id)

    def _is_gone(self, change: Change) -> bool:
        """Whether it would take away a replica that has died."""
        return isinstance(change, (Drain, Stop)) and change.replica.replica_id in self._lost

    def _begin(self, step: Step, number: int) -> Step:
        self._holdings.begin(step.change)
        if isinstance(step.change, Start):
            self._lost.discard(step.change.replica.replica_id)
        self._under_way[step.number] = number
        return step

    def _go_on(self, numbers: Iterable[int]) -> tuple[Step, ...]:
        """Begin those of these steps, and of what follows on them, that have to wait for nothing more."""
        begun: list[Step] = []
        to_see = list(numbers)
        for number in to_see:  # it grows
            step = self._steps[number]
            if self._status[number] is not _Status.WAITING:
                continue
            if any(self._status[each] is not _Status.DONE for each in step.after):
                continue
            if self._is_gone(step.change):
                self._apply(step.change)
                self._status[number] = _Status.DONE
                to_see += self._followers[number]
            else:
                self._status[number] = _Status.RUNNING
                begun.append(self._begin(step, number))
        return tuple(begun)

    def _turn_back(self, numbers: Iterable[int]) -> tuple[Step, ...]:
        """No further step of the plan begins. The first time all may be taken back, later the steps `numbers`."""
        if not self._undoing:
            self._undoing = True
            numbers = range(len(self._steps))
        return self._go_back(numbers)

    def _go_back(self, numbers: Iterable[int]) -> tuple[Step, ...]:
        """Begin to take back those of these steps that are done, and on which nothing stands any more."""
        begun: list[Step] = []
        for number in numbers:
            followers = (self._status[each] for each in self._followers[number])
            if self._status[number] is _Status.DONE and all(each in _TAKEN_BACK for each in followers):
                self._status[number] = _Status.UNDOING
                change = self._steps[number].change
                serves = isinstance(change, Drain) and change.replica.replica_id not in self._drained
                self._way_back[number] = [] if serves else list(taken_back_by(change))
                begun += self._continue_back(number)
        return tuple(begun)

    def _continue_back(self, number: int) -> tuple[Step, ...]:
        """The next change on the way back from a step; at its end, steps that it stood on."""
        for change in tuple(self._way_back[number]):
            if self._is_gone(change):
                self._apply(change)
                self._way_back[number].pop(0)
            elif self._holdings.can_begin(change):
                step = Step(self._next_number, change, version=self.version)
                self._next_number += 1
                return (self._begin(step, number),)
            else:  # whoever has its GPUs is stuck
                self._status[number] = _Status.STUCK
                return self._go_back(self._steps[number].after)
        self._status[number] = _Status.UNDONE
        return self._go_back(self._steps[number].after)
