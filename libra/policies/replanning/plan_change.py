"""Applies a new split of GPUs between training and rollout, by issuing the transition's steps as actions.

Rollout replicas that are lent to the trainer and block the change are recalled first. The steps start once
all replicas serve. If a replica dies before then, the new plan is dropped. If a step fails, the completed
steps are rolled back, which restores the old plan unless the rollback fails too.

An affected replica that dies during the change stays down, and is restarted afterwards. The usual recovery,
`give_up_or_restart`, does not handle it.

Measured times of engine starts, engine stops and trainer resizes replace the estimates. The times come from events,
so a replay finds the same ones. Only the latest of each kind is kept, because a first start warms caches for later
ones. Loans to the trainer are measured separately from plan transitions, because their engines only sleep and their
ranks stay warm.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal, TypeAlias

from libra.core import events as ev
from libra.core.actions import (
    Action,
    DrainReplica,
    ResizeTrainer,
    SetTimer,
    StartReplica,
    StopReplica,
)
from libra.core.errors import UserError
from libra.core.ids import FailureKind, NodeId, ReplicaId, ReplicaStatus
from libra.core.views import ClusterView
from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import JoinTime, TransitionCost
from libra.planner.transition import ActivePlan, Outcome, Transition, TransitionRun
from libra.planner.transition_steps import STEP_OF_PLAN, Change, Drain, Resize, Start, Step, Stop
from libra.policies.replanning.lending import Drains, Lending

_DRAIN_KEY: Final = "replan-drain:"

_ActionKey: TypeAlias = tuple[type[Action], int]
"""The key of an in-flight action: its type, and its replica id or -1. Only one action per key runs at a time."""

_CLOSING: Final = (ev.ReplicaReady, ev.ReplicaStopped)


class PlanChange:
    """Executes transitions between GPU plans one at a time, rolling back on failure.

    Args:
        on_applied: Called when a new plan has taken effect.

    Attributes:
        failed_starts: How often the trainer has failed to start, by layout.
    """

    def __init__(self, lending: Lending, on_applied: Callable[[], None]) -> None:
        self.lending = lending
        self._drains: Drains = {}
        self._on_applied = on_applied
        self.applied_at = 0  # The train step of the last change.
        self.failed_starts: Counter[tuple[int, ...]] = Counter()
        self._version = 0  # The version of the latest attempted plan.
        self._waiting: Transition | None = None  # Waiting for blocking loans to return.
        self.refused_replicas: dict[int, str] = {}  # The backend's reason for rejecting a TP size.
        self._run: TransitionRun | None = None
        self._open: dict[_ActionKey, Step] = {}  # Steps in flight.

    @property
    def is_under_way(self) -> bool:
        """Whether a change of GPU plan (the split between training and rollout) is running or waiting to start."""
        return self._waiting is not None or self._run is not None

    def begin(self, now: float, change: Transition, leaving: Drains, view: ClusterView) -> Iterator[Action]:
        """Begin a change of GPU plan, first recalling the replicas lent to the trainer that block it.

        Nothing happens if the new trainer layout conflicts with `elastic_hybrid_replica_size_gpus`.

        Args:
            leaving: How long each replica may drain its in-flight turns.
        """
        try:
            called_back = self.lending.make_way(now, change, view)
        except UserError:  # The new trainer's replica size differs from the one configured for loans.
            return
        self._waiting, self._drains = change, leaving
        yield from called_back
        yield from self._start_if_clear(now, change, view)

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Advance the change of GPU plan and return its actions. Call this on every event during a change."""
        if self._waiting is not None:
            return self._start_if_clear(now, self._waiting, view)
        match event:
            case ev.ReplicaLost():
                return self._on_lost(event.replica_id, view)
            case ev.TimerFired() if event.key.startswith(_DRAIN_KEY):
                return self._on_drain_timeout(now, event.key, view)
            case _ if view.closed is not None and _action_key(view.closed) in self._open:
                return self._on_closed(now, event, view)
            case _:
                return ()

    def _start_if_clear(self, now: float, change: Transition, view: ClusterView) -> Iterator[Action]:
        if not self.lending.pool.way_is_clear:
            return
        if self.lending.missing(view):
            self._waiting = None
            self.lending.pool.settle(change.before)
        elif all_serve(view):
            self._waiting = None
            active = ActivePlan(self._version, change.before.plan)
            self._version += 1
            self._run = TransitionRun(change, active, self._version)
            yield from self._issue_steps(now, self._run.start(), view)

    def _issue_steps(self, now: float, steps: Iterable[Step], view: ClusterView) -> Iterator[Action]:
        """Yield the actions for these transition steps, and finalize the transition if it has finished."""
        run = self._run
        assert run is not None
        for step in steps:
            action = self._action(step.change, f"{STEP_OF_PLAN}{self._version}", view)
            self._open[_action_key(action)] = step
            yield action
            if isinstance(action, DrainReplica):
                until_s = now + self._drains[action.replica_id].until_s
                yield SetTimer(f"{_DRAIN_KEY}{action.replica_id}:{self._version}", until_s, "drain")
        if not run.finished:
            return
        self._run = None
        self.lending.pool.settle(run.placement)
        if run.outcome is Outcome.APPLIED:
            self.applied_at = view.trainer.version
            self._on_applied()
        for replica in run.placement.replicas:
            if replica.replica_id in run.lost:
                yield StartReplica(
                    replica.replica_id, replica.tp, replica.node_id, "lost while plans changed"
                )

    def _action(self, change: Change, reason: str, view: ClusterView) -> Action:
        match change:
            case Drain(replica):
                return DrainReplica(replica.replica_id, reason)
            case Stop(replica):
                return StopReplica(replica.replica_id, reason)
            case Start(replica):
                return StartReplica(replica.replica_id, replica.tp, replica.node_id, reason)
            case Resize(_, after):
                per_node = [0] * len(view.free_gpus)
                for gpu in after.gpus:
                    per_node[NodeId(gpu // view.gpus_per_node)] += 1
                return ResizeTrainer(after.layout.numbers, tuple(per_node), reason)

    def _on_closed(self, now: float, event: ev.Event, view: ClusterView) -> Iterator[Action]:
        """Advance or roll back the transition after one of its actions has succeeded or failed."""
        run, action = self._run, view.closed
        assert run is not None
        assert action is not None
        step = self._open.pop(_action_key(action))
        if not isinstance(event, ev.ActionFailed):
            yield from self._issue_steps(now, run.done(step), view)
            return
        if isinstance(action, ResizeTrainer) and event.kind is FailureKind.ENGINE_ERROR:
            self.failed_starts[action.train_layout] += 1
        if isinstance(action, StartReplica) and event.kind is FailureKind.REFUSED:
            self.refused_replicas[action.tp] = event.message
        if isinstance(action, StartReplica) and view.replicas[action.replica_id].wanted:
            yield StopReplica(action.replica_id, "did not come up")  # Keeps other policies from retrying it.
        yield from self._issue_steps(now, run.failed(step), view)

    def _on_lost(self, replica_id: ReplicaId, view: ClusterView) -> Iterator[Action]:
        assert self._run is not None
        if replica_id in self._run.transition.touched:
            self._run.replica_lost(replica_id)
            if view.replicas[replica_id].wanted:
                yield StopReplica(replica_id, "started again when the plan has changed")

    def _on_drain_timeout(self, now: float, key: str, view: ClusterView) -> Iterable[Action]:
        """Treat a timed-out drain as complete, so that the following stop aborts the remaining turns."""
        replica_id, _, version = key.removeprefix(_DRAIN_KEY).partition(":")
        if self._run is None or int(version) != self._version:
            return ()
        step = self._open.pop((DrainReplica, int(replica_id)), None)
        return () if step is None else self._issue_steps(now, self._run.done(step), view)


def all_serve(view: ClusterView) -> bool:
    """Return whether every replica that should be running is ready."""
    return all(r.status is ReplicaStatus.READY for r in view.replicas.values() if r.wanted)


def _action_key(action: Action) -> _ActionKey:
    return type(action), getattr(action, "replica_id", -1)


@dataclass(frozen=True, slots=True)
class MeasuredCost(TransitionCost):
    """A reconfiguration cost model that prefers this run's measured times to estimates.

    Attributes:
        starts_s, stops_s: The engine start and stop times, by TP size.
        pause_s: The trainer's pause for a restart, or for a replica to join.
    """

    starts_s: Mapping[int, float] = field(default_factory=dict[int, float])
    stops_s: Mapping[int, float] = field(default_factory=dict[int, float])
    pause_s: float | None = None

    def start_s(self, tp: int, *, warm: bool) -> float:
        """Return an engine's start time, from the nearest measured TP size if there is one.

        That measurement is scaled by the ratio of the two sizes' estimates.
        """
        estimate_s = TransitionCost.start_s(self, tp, warm=warm)
        if not self.starts_s:
            return estimate_s
        nearest = _nearest(self.starts_s, tp)
        nearest_s = TransitionCost.start_s(self, nearest, warm=True)
        return self.starts_s[nearest] * (estimate_s / nearest_s if nearest_s else 1.0)

    def sleep_s(self, tp: int, level: Literal[1, 2]) -> float:
        """Return the time to put an engine to sleep at vLLM's sleep level 1 or 2.

        The planner models stopping an engine as level 2, so that level uses the measured stop time if known.
        """
        if level == 1 or not self.stops_s:
            return TransitionCost.sleep_s(self, tp, level)
        return self.stops_s[_nearest(self.stops_s, tp)]

    def join(self, layout: TrainLayout) -> JoinTime:
        """Return the time to add a data-parallel replica to the trainer, using the measured pause if known."""
        estimate = TransitionCost.join(self, layout)
        return estimate if self.pause_s is None else JoinTime(estimate.boot_s, self.pause_s)

    def resize_by_plan(self, before: TrainLayout, after: TrainLayout) -> JoinTime:
        """Return the time to resize the trainer for a new plan, using the measured pause if known."""
        if self.pause_s is None:
            return TransitionCost.resize_by_plan(self, before, after)
        return JoinTime(0.0, self.pause_s)


def _nearest(known: Mapping[int, float], tp: int) -> int:
    return min(known, key=lambda other: (abs(other - tp), other))


class Measurements:
    """Times engine starts, engine stops and trainer resizes during a run.

    Attributes:
        of_plans: The current cost model for plan transitions.
        of_loans: The current cost model for lending replicas to the trainer.
    """

    def __init__(self, estimates: TransitionCost) -> None:
        self.of_plans = self.of_loans = MeasuredCost(estimates.sync, estimates.config, estimates.decoupled)
        self._asked_s: dict[tuple[type[Action], ReplicaId], float] = {}
        self._num_lent = 0
        self._were_lent: set[ReplicaId] = set()  # Lent replicas that have not restarted yet.

    def timed(self, now: float, actions: Iterable[Action]) -> Iterator[Action]:
        """Yield the actions unchanged, recording when each replica start or stop was requested."""
        for action in actions:
            if isinstance(action, StartReplica | StopReplica):
                self._asked_s[type(action), action.replica_id] = now
            yield action

    def on_event(self, now: float, event: ev.Event, view: ClusterView, *, in_transition: bool) -> None:
        """Record how long a start, stop or resize took. Call this on every event that completes an action."""
        action = view.closed
        if isinstance(action, ResizeTrainer) and isinstance(event, ev.TrainerResized):
            self._resized(action, event.finished_s - event.started_s)
        if not isinstance(action, StartReplica | StopReplica):
            return
        asked_s = self._asked_s.pop((type(action), action.replica_id), None)
        if asked_s is None or not isinstance(event, _CLOSING):
            return
        took = {view.replicas[action.replica_id].tp: now - asked_s}
        plans = self.of_plans
        loans = self.of_loans
        if isinstance(action, StopReplica):
            if in_transition:
                self.of_plans = replace(plans, stops_s={**plans.stops_s, **took})
        elif action.replica_id in self._were_lent:
            self._were_lent.remove(action.replica_id)
            self.of_loans = replace(loans, starts_s={**loans.starts_s, **took})
        elif in_transition:
            self.of_plans = replace(plans, starts_s={**plans.starts_s, **took})

    def _resized(self, action: ResizeTrainer, pause_s: float) -> None:
        num_lent, self._num_lent = self._num_lent, len(action.lent)
        self._were_lent.update(action.lent)
        if self._num_lent > num_lent:
            self.of_loans = replace(self.of_loans, pause_s=pause_s)
        elif self._num_lent < num_lent:
            self.of_loans = replace(self.of_loans, config=replace(self.of_loans.config, leave_s=pause_s))
        else:
            self.of_plans = replace(self.of_plans, pause_s=pause_s)
