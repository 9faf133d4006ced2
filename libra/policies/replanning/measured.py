"""Measured times of engine starts, engine stops and trainer resizes, which replace the estimates.

The times come from events, so a replay finds the same ones. Only the latest of each kind is kept, because a
first start warms caches for later ones. Loans to the trainer are measured separately from plan transitions,
because their engines only sleep and their ranks stay warm.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from libra.core import events as ev
from libra.core.actions import Action, ResizeTrainer, StartReplica, StopReplica
from libra.core.ids import ReplicaId
from libra.core.views import ClusterView
from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import JoinTime, TransitionCost

_CLOSING: Final = (ev.ReplicaReady, ev.ReplicaStopped, ev.TrainerResized)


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
        took, plans, loans = (
            {view.replicas[action.replica_id].tp: now - asked_s},
            self.of_plans,
            self.of_loans,
        )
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
