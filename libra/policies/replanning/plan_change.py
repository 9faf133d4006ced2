"""Applies a new GPU plan by issuing the steps of a `TransitionRun` as controller actions.

Rollout replicas that are lent to the trainer and block the change are recalled first. The steps start once
all replicas serve. If a replica dies before then, the new plan is dropped. If a step fails, the completed
steps are rolled back, which restores the old plan unless the rollback fails too.

An affected replica that dies during the change stays down, and is restarted afterwards. The usual recovery,
`give_up_or_restart`, does not handle it.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeAlias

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
from libra.planner.transition import ActivePlan, Outcome, Transition, TransitionRun
from libra.planner.transition_steps import STEP_OF_PLAN, Change, Drain, Resize, Start, Step, Stop
from libra.policies.replanning.lending import Drains, Lending

_DRAIN_KEY: Final = "replan-drain:"

_ActionKey: TypeAlias = tuple[type[Action], int]
"""The key of an in-flight action: its type, and its replica id or -1. Only one action per key runs at a time."""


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
        """Whether a plan transition is running or waiting to start."""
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
        """Advance the plan transition and return its actions. Call this on every event during a transition."""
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
            self.lending.settle(change.before)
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
        self.lending.settle(run.placement)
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
