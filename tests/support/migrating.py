"""Policies that move trajectories: one that does as it is told, and routers that even the load out."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from libra.core.actions import Action, MigrateTrajectory
from libra.core.events import Event, TurnFinished
from libra.core.ids import Place, ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView
from libra.cost.kv_transfer import MigrationCost
from libra.cost.serving.step_time import ReplicaCost
from libra.policies.routing.cmlfq_cost import CmlfqCost, CmlfqCostConfig
from libra.policies.routing.load_balance import LoadBalance, LoadBalanceConfig


class Mover:
    """Moves what it is told to, in answer to the next event, where that may be."""

    def __init__(self) -> None:
        self.told: list[tuple[TrajectoryId, ReplicaId, ReplicaId]] = []

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterator[Action]:
        while self.told:
            trajectory_id, source, target = self.told.pop()
            trajectory = view.trajectories.get(trajectory_id)
            there, here = view.replicas.get(target), view.replicas.get(source)
            if trajectory is None or there is None or here is None or there is here or trajectory.migrating:
                continue
            holding = (ReplicaStatus.READY, ReplicaStatus.DRAINING, ReplicaStatus.DRAINED)
            if (
                trajectory.place in (Place.READY, Place.IN_TOOL)
                and there.status is ReplicaStatus.READY
                and here.status in holding
            ):
                yield MigrateTrajectory(trajectory_id, source, target, "told to")


@dataclass(frozen=True, slots=True)
class RebalancerConfig:
    """excess: a replica with so many trajectories more than the least loaded one gives one away."""

    scheduler_type: str = "tests.support.migrating:Rebalancer"
    excess: int = 1
    kv_transfer: bool = False


class Rebalancer:
    """`load_balance`, and a trajectory that has gone into its tool moves to the least loaded replica."""

    def __init__(self, config: RebalancerConfig, rng: np.random.Generator) -> None:
        self._config = config
        self._router = LoadBalance(LoadBalanceConfig(), rng)

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        yield from self._router.on_event(now, event, view)
        if isinstance(event, TurnFinished):
            trajectory, least = view.trajectories.get(event.trajectory_id), view.least_resident()
            if trajectory is None or least is None or trajectory.place is not Place.IN_TOOL:
                return
            home = view.replicas[event.replica_id]
            load = least[1] + view.replicas[least[0]].num_incoming
            if home.replica_id != least[0] and home.num_resident >= load + self._config.excess:
                yield MigrateTrajectory(event.trajectory_id, event.replica_id, least[0], "less load there")


@dataclass(frozen=True, slots=True)
class CacheMoverConfig:
    """Nothing to set."""

    scheduler_type: str = "tests.support.migrating:CacheMover"


class CacheMover:
    """`cmlfq_cost` that moves by copy, and often: prefill seems dear, and which replica is fast changes always."""

    def __init__(
        self,
        config: CacheMoverConfig,
        rng: np.random.Generator,
        costs: Mapping[int, ReplicaCost],
        kv_copies: MigrationCost | None,
    ) -> None:
        dear = {tp: replace(cost, prefill_per_token_s=1e3) for tp, cost in costs.items()}
        eager = CmlfqCostConfig(cmlfq_cost_min_gain=0.0)
        self._rng = rng
        self._router = CmlfqCost(eager, rng, costs=dear, evidence=(), kv_copies=kv_copies)

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        loads = self._router._router.finish.loads
        loads._factor[:] = 10.0 ** self._rng.uniform(-6.0, 6.0, len(loads.ids))
        loads._stale = set(range(len(loads.ids)))
        return self._router.on_event(now, event, view)
