"""Plans and runs the transition between two GPU placements, with rollback.

`plan_transition` orders the steps (`Drain`, `Stop`, `Start`, `Resize`), each of which is one driver action,
and estimates their cost. Only `restart_all` restarts replicas that keep their GPUs.

| strategy | order |
|---|---|
| `diff` | New replicas that fit on spare GPUs start, then old ones stop, then the rest start on the freed GPUs |
| `prewarm` | All new replicas start while the old ones still serve; without spare GPUs, a fallback is used |
| `blue_green` | Like `prewarm`, but old replicas stop taking requests at once; rejected without spare GPUs |
| `restart_all` | Every replica stops, then every replica of the new plan starts |
| `cluster_swap` | The trainer releases GPUs, old replicas stop, new ones start, and the trainer acquires GPUs |

`TransitionRun` tracks the execution and the rollback.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, Literal, TypeAlias

from libra.core.errors import UserError
from libra.core.ids import ReplicaId
from libra.cost.transitions import TransitionCost
from libra.planner.placement import PlacedReplica, Placement, place
from libra.planner.problem import Plan
from libra.planner.transition_steps import (
    NO_GPUS,
    Change,
    Drain,
    Holdings,
    Resize,
    Schedule,
    Start,
    Step,
    Stop,
    TrainerShare,
    freed_by,
    taken_back_by,
    taken_by,
)

Strategy: TypeAlias = Literal["diff", "restart_all", "blue_green", "prewarm", "cluster_swap"]


@dataclass(frozen=True, slots=True)
class TransitionConfig:
    """Settings that control how a new GPU allocation is applied. The names match the planner's config keys.

    Attributes:
        runtime_rollout_reconfigure_strategy: The order in which replicas stop and start.
        runtime_prewarm_no_spare_fallback_strategy: The strategy that replaces `prewarm` if new replicas do
            not fit alongside the old ones.
        runtime_drain_before_reconfigure: Whether old replicas finish their requests before stopping. If not,
            the requests are aborted and resume elsewhere.
    """

    runtime_rollout_reconfigure_strategy: Strategy = "diff"
    runtime_prewarm_no_spare_fallback_strategy: Literal["diff", "restart_all", "cluster_swap"] = "restart_all"
    runtime_drain_before_reconfigure: bool = True


@dataclass(frozen=True, slots=True)
class Transition:
    """The steps that lead from one GPU placement to another, in dependency order, with their cost.

    Attributes:
        strategy: The strategy actually used.
        duration_s: The expected duration if each step starts as early as possible.
        stall_s: The time that the run loses, because the trainer pauses or replicas are missing.
        peak_gpus: The maximum number of GPUs owned at once.
        touched: The replicas that stop, start or both.
        resizes_trainer: Whether the trainer's layout or GPUs change.
        note: A one-line note on what the strategy could not do, or "".
    """

    strategy: Strategy
    before: Placement
    after: Placement
    steps: tuple[Step, ...]
    duration_s: float
    stall_s: float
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
    """Compute the steps that take the cluster from the `current` placement to `plan`, and their cost.

    Args:
        remaining_s: The expected remaining time of each request, by replica. Omitted replicas are idle.

    Raises:
        UserError: If the plan does not fit, or `blue_green` lacks spare GPUs.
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
        schedule.stall_s(sum(replica.tp for replica in current.replicas)),
        schedule.peak_gpus(current.num_gpus - len(current.idle)),
        frozenset(each.replica.replica_id for each in changes if not isinstance(each, Resize)),
        any(isinstance(each, Resize) for each in changes),
        note,
    )


def _choose(current: Placement, plan: Plan, config: TransitionConfig) -> tuple[Strategy, Placement, str]:
    """Return the strategy to use, the target placement, and a note if the strategy is a fallback."""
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
    """Add the steps that move the cluster from `before` to `after` to `schedule`, in the strategy's order.

    Returns:
        The total GPU count of the new replicas that can start only after old replicas stop.
    """
    in_turn = strategy in ("restart_all", "cluster_swap")  # Old replicas all stop before new ones start.
    kept: set[PlacedReplica] = set()
    if strategy != "restart_all":
        kept = set(before.replicas) & set(after.replicas)
    old = [replica for replica in before.replicas if replica not in kept]
    new = [replica for replica in after.replicas if replica not in kept]
    resize = Resize(*(TrainerShare(each.layout, each.trainer) for each in (before, after)))
    gets, gives = taken_by(resize), freed_by(resize)
    resized = {schedule.add(resize)} if resize.before != resize.after and not gets else set[int]()

    # New replicas that need none of the old replicas' GPUs start while those still run.
    in_use = (gives if gets else NO_GPUS).union(*(replica.gpus for replica in old))
    beside = [replica for replica in new if not in_turn and in_use.isdisjoint(replica.gpus)]
    late = [replica for replica in new if replica not in beside]
    started = {schedule.add(Start(replica)) for replica in beside}

    # Retire the old replicas. `diff` first retires only those whose GPUs are needed.
    wanted = gets.union(*(replica.gpus for replica in late))
    in_the_way = [each for each in old if strategy != "diff" or not wanted.isdisjoint(each.gpus)]
    go_after = {"cluster_swap": resized, "diff": started, "prewarm": started}.get(strategy, ())
    stop_after = started if strategy == "blue_green" else ()
    stopped = {
        schedule.retire(each, drain=drain, after=go_after, stop_after=stop_after) for each in in_the_way
    }

    # Hand the freed GPUs to their new owners.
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
    """The status of a plan transition: running, applied, rolled back, or broken by a failed rollback."""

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


_NO_UNDO_PENDING: Final = (_Status.WAITING, _Status.FAILED, _Status.UNDONE, _Status.STUCK)
"""The statuses of steps that need no further rollback, because they have no effect or cannot be undone."""


@dataclass(frozen=True, slots=True)
class ActivePlan:
    """The plan in effect and its version, which increases with every attempt to apply a plan."""

    version: int
    plan: Plan


class TransitionRun:
    """A state machine that tracks the switch to a new GPU allocation, and rolls it back on failure.

    The caller executes the steps that `start`, `done` and `failed` return, and reports each result. Reports
    on steps that have already ended or belong to another transition are ignored. To cut a slow drain short,
    report it as `done`. The replica's stop then aborts the remaining requests.

    After a failure, running steps finish, and completed steps are undone in reverse order. This restores the
    old GPU assignment and replica ids. If an undo fails `UNDO_ATTEMPTS` times, the rollback undoes what it
    still can and ends as `broken`. The next transition then starts from whatever `placement` remains.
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
        # Maps each in-flight step's number to that of the planned step that it executes or undoes.
        self._under_way: dict[int, int] = {}
        self._way_back: dict[int, list[Change]] = {}
        self._failures: Counter[int] = Counter()
        self._drained: set[ReplicaId] = set()
        self._lost: set[ReplicaId] = set()
        self._begun = False
        self._undoing = False

    # Queries

    @property
    def outcome(self) -> Outcome:
        """The transition's status, which is `running` until it has finished."""
        if self._under_way or not self._begun:
            return Outcome.RUNNING
        if not self._undoing:
            return Outcome.APPLIED
        return Outcome.BROKEN if _Status.STUCK in self._status else Outcome.RESTORED

    @property
    def finished(self) -> bool:
        """Whether the transition is over, with no step in flight or still to come."""
        return self.outcome is not Outcome.RUNNING

    @property
    def active(self) -> ActivePlan:
        """The plan in effect, which is the old plan until the new one is fully applied."""
        if self.outcome is Outcome.APPLIED:
            return ActivePlan(self.version, self.transition.after.plan)
        return self._active

    @property
    def placement(self) -> Placement:
        """The current assignment of GPUs to the trainer and the replicas."""
        return self._holdings.placement

    @property
    def lost(self) -> frozenset[ReplicaId]:
        """The replicas that died during the transition but still own GPUs. Restart them once it finishes."""
        return frozenset(each for each in self._lost if self._holdings.has(each))

    # Commands and reports

    def start(self) -> tuple[Step, ...]:
        """Start the transition and return the first steps to execute.

        A transition without steps is finished at once.
        """
        self._begun = True
        return () if self._undoing else self._begin_ready_steps(range(len(self._steps)))

    def done(self, step: Step) -> tuple[Step, ...]:
        """Record that a step of the GPU transition succeeded, and return the steps to begin next."""
        number = self._end(step)
        return () if number is None else self._succeed(step.change, number)

    def failed(self, step: Step) -> tuple[Step, ...]:
        """Record that a step of the GPU transition failed without effect, and return the steps to begin next."""
        number = self._end(step)
        if number is None:
            return ()
        if self._targets_dead_replica(step.change):
            return self._succeed(step.change, number)
        self._holdings.failed(step.change)
        if self._status[number] is _Status.RUNNING:
            self._status[number] = _Status.FAILED
            return self._start_rollback(self._steps[number].after)
        self._failures[number] += 1
        if self._failures[number] >= UNDO_ATTEMPTS:
            self._status[number] = _Status.STUCK
            return self._undo_ready_steps(self._steps[number].after)
        return self._continue_undo(number)

    def replica_lost(self, replica_id: ReplicaId) -> None:
        """Record that a replica died during the transition.

        Call this before reporting its step as failed, so that a drain or stop of the replica counts as done.
        Nothing else may start a replica in `transition.touched` until the transition finishes.
        """
        if replica_id in self.transition.touched:
            self._lost.add(replica_id)

    def abandon(self) -> tuple[Step, ...]:
        """Cancel the transition, and return the rollback steps to begin."""
        return () if self.finished else self._start_rollback(())

    # Helpers

    def _end(self, step: Step) -> int | None:
        """Remove a step from those in flight, and return its number in the transition's plan.

        For a rollback step, return the number of the step that it undoes. Return None if the step is not in
        flight.
        """
        if step.version != self.version or step.number not in self._under_way:
            return None
        return self._under_way.pop(step.number)

    def _succeed(self, change: Change, number: int) -> tuple[Step, ...]:
        self._apply(change)
        if self._status[number] is _Status.UNDOING:
            self._way_back[number].pop(0)
            self._failures[number] = 0
            return self._continue_undo(number)
        self._status[number] = _Status.DONE
        return (
            self._undo_ready_steps([number])
            if self._undoing
            else self._begin_ready_steps(self._followers[number])
        )

    def _apply(self, change: Change) -> None:
        self._holdings.done(change)
        if isinstance(change, Drain):
            self._drained.add(change.replica.replica_id)
        elif isinstance(change, Stop):
            self._drained.discard(change.replica.replica_id)

    def _targets_dead_replica(self, change: Change) -> bool:
        return isinstance(change, (Drain, Stop)) and change.replica.replica_id in self._lost

    def _begin(self, step: Step, number: int) -> Step:
        self._holdings.begin(step.change)
        if isinstance(step.change, Start):
            self._lost.discard(step.change.replica.replica_id)
        self._under_way[step.number] = number
        return step

    def _begin_ready_steps(self, numbers: Iterable[int]) -> tuple[Step, ...]:
        """Begin those of the steps `numbers` whose dependencies are done, and any successors that become ready."""
        begun: list[Step] = []
        to_see = list(numbers)
        for number in to_see:  # The list grows during the loop.
            step = self._steps[number]
            if self._status[number] is not _Status.WAITING:
                continue
            if any(self._status[each] is not _Status.DONE for each in step.after):
                continue
            if self._targets_dead_replica(step.change):
                self._apply(step.change)
                self._status[number] = _Status.DONE
                to_see += self._followers[number]
            else:
                self._status[number] = _Status.RUNNING
                begun.append(self._begin(step, number))
        return tuple(begun)

    def _start_rollback(self, numbers: Iterable[int]) -> tuple[Step, ...]:
        """Switch to rollback, so that no further planned step begins, and return the undo steps to begin.

        The first call considers all steps for undoing, and later calls only those in `numbers`.
        """
        if not self._undoing:
            self._undoing = True
            numbers = range(len(self._steps))
        return self._undo_ready_steps(numbers)

    def _undo_ready_steps(self, numbers: Iterable[int]) -> tuple[Step, ...]:
        """Start undoing each of the given steps that is done and has no dependent step left to undo."""
        begun: list[Step] = []
        for number in numbers:
            followers = (self._status[each] for each in self._followers[number])
            if self._status[number] is _Status.DONE and all(each in _NO_UNDO_PENDING for each in followers):
                self._status[number] = _Status.UNDOING
                change = self._steps[number].change
                serves = isinstance(change, Drain) and change.replica.replica_id not in self._drained
                self._way_back[number] = [] if serves else list(taken_back_by(change))
                begun += self._continue_undo(number)
        return tuple(begun)

    def _continue_undo(self, number: int) -> tuple[Step, ...]:
        """Begin the next change needed to undo step `number`, and return the steps to execute.

        Once that step is fully undone or is stuck, move on to undoing the steps that it depended on.
        """
        for change in tuple(self._way_back[number]):
            if self._targets_dead_replica(change):
                self._apply(change)
                self._way_back[number].pop(0)
            elif self._holdings.can_begin(change):
                step = Step(self._next_number, change, version=self.version)
                self._next_number += 1
                return (self._begin(step, number),)
            else:  # The current owner of the GPUs is stuck.
                self._status[number] = _Status.STUCK
                return self._undo_ready_steps(self._steps[number].after)
        self._status[number] = _Status.UNDONE
        return self._undo_ready_steps(self._steps[number].after)
