"""Policies that change the plan: as they are told to, or once in a simulated run."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np

from libra.core import events as ev
from libra.core.actions import (
    Action,
    DrainReplica,
    ResizeTrainer,
    SolvePlan,
    StartReplica,
    StopReplica,
)
from libra.core.events import Event
from libra.core.ids import NodeId, ReplicaId, ReplicaStatus
from libra.core.ports import Solution
from libra.core.views import ClusterView
from libra.policies.recovery import Recovery, RecoveryConfig


class Planner:
    """Asks for what it was told to, in answer to the next event."""

    def __init__(self) -> None:
        self.told: list[Action] = []

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterator[Action]:
        while self.told:
            yield self.told.pop(0)


def twice_the_trainer(asked: SolvePlan) -> Solution:
    """A solver: twice the data parallelism, and a replica of four GPUs in place of two of one."""
    tp, pp, cp, dp, *rest = asked.train_layout
    layout = (tp, pp, cp, 2 * dp, *rest)
    return Solution(layout, (4, *asked.rollout_tp[:-2]), 60.0, 60.0, 50.0, 90.0, 55.0)


@dataclass(frozen=True, slots=True)
class ReplannerConfig:
    """after_step: the train step after which a plan is asked for."""

    kind: str = "tests.support.planning:Replanner"
    after_step: int = 2
    training: bool = True


class Replanner:
    """The usual recovery, and one change of plan on one node: two replicas drain and stop, another comes."""

    def __init__(self, config: ReplannerConfig, rng: np.random.Generator) -> None:
        self._config = config
        self._recovery = Recovery(RecoveryConfig(training=config.training, max_restarts=1000), rng)
        self._plan: ev.PlanReady | None = None

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        yield from self._recovery.on_event(now, event, view)
        up = [r for r in view.replicas.values() if r.status is ReplicaStatus.READY]
        degrees = tuple(sorted((replica.tp for replica in up), reverse=True))
        match event:
            case ev.TrainStepFinished() if event.version == self._config.after_step:
                yield SolvePlan((10,), (500,), (400,), (3,), (1.5,), view.trainer.layout, degrees, "drift")
            case ev.PlanReady():
                self._plan = event
                for replica in sorted(up, key=lambda replica: (replica.tp, -replica.replica_id))[:2]:
                    yield DrainReplica(replica.replica_id, "not in the plan")
            case ev.ReplicaDrained():
                yield StopReplica(event.replica_id, "it has drained")
            case ev.ReplicaStopped() | ev.ReplicaLost() if self._plan is not None:
                down = (ReplicaStatus.STOPPED, ReplicaStatus.LOST)
                gone = [r for r in view.replicas.values() if r.status in down and not r.wanted]
                if len(gone) == 2:
                    yield from self._bring(self._plan, view)
                    self._plan = None

    def _bring(self, plan: ev.PlanReady, view: ClusterView) -> Iterator[Action]:
        yield StartReplica(ReplicaId(len(view.replicas)), plan.rollout_tp[0], NodeId(0), "new in the plan")
        num_gpus = view.trainer.node_gpus[0] * 2
        yield ResizeTrainer(plan.train_layout, (num_gpus,), "larger in the plan")
