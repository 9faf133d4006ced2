"""The `load_balance` and `verl` routers, which ignore trajectory lengths."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from libra.core.actions import Action
from libra.core.asynchrony import NO_LIMIT_IN_FLIGHT
from libra.core.events import Event, TurnPlaced
from libra.core.ids import ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.ranges import at_least
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.routing.buckets import least_for_weight
from libra.policies.routing.placement import Placement


@dataclass(frozen=True, slots=True)
class LoadBalanceConfig:
    """Settings of the `load_balance` router."""

    scheduler_type: Literal["load_balance"] = "load_balance"
    load_balance_strategy: Literal["least_connections", "round_robin", "weighted"] = "least_connections"
    """Choose the least loaded replica, the next in round-robin order, or the least loaded relative to its weight."""
    sticky: bool = True
    """Keep all turns of a trajectory on one replica."""
    max_queue_length: int = NO_LIMIT_IN_FLIGHT
    """The maximum number of trajectories per replica, or of in-flight turns if `sticky` is false."""
    weights: dict[int, float] = field(default_factory=dict[int, float])
    """The relative capacity of each TP size, for the `weighted` strategy. The default is the TP size itself."""
    rotate_ties: bool = False
    """Make `least_connections` break ties round-robin, instead of by which replica has had its load longest."""

    def __post_init__(self) -> None:
        at_least(self, 1, "max_queue_length")
        if any(weight <= 0 for weight in self.weights.values()):
            raise ValueError(f"weights must be positive, got {self.weights}")
        if self.rotate_ties and self.load_balance_strategy != "least_connections":
            raise ValueError(f"rotate_ties has no effect on {self.load_balance_strategy}; remove it")


class LoadBalance:
    """Routes by replica load alone, using least connections, round-robin or weighted load.

    `least_connections` picks the replica with the fewest trajectories, or the fewest turns if not `sticky`.
    `weighted` divides the load by a weight, by default the TP size. With `sticky`, a trajectory stays on the
    replica that caches its prefix.
    """

    def __init__(self, config: LoadBalanceConfig, rng: np.random.Generator) -> None:
        self._config = config
        self._placement = Placement(self._choose)
        self._last = ReplicaId(-1)
        self._ids: list[ReplicaId] = []  # All replica ids, sorted.

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Assign ready turns to replicas."""
        return self._placement.on_event(event, view)

    def _choose(self, trajectory: TrajectoryView, view: ClusterView) -> tuple[ReplicaId, str] | None:
        if self._config.sticky and trajectory.replica_id >= 0:
            home = view.replicas[trajectory.replica_id]
            if home.status is ReplicaStatus.READY:
                return trajectory.replica_id, "sticky"
        least = self._least_of(view, None)
        if least is None or least[1] >= self._config.max_queue_length:
            return None
        if self._config.load_balance_strategy == "weighted":
            return self._least_for_weight(view)
        if self._config.load_balance_strategy == "round_robin":
            return self._next_below(view, self._config.max_queue_length)
        if self._config.rotate_ties:
            return self._next_below(view, least[1] + 1)
        return least[0], "least loaded"

    def _least_of(self, view: ClusterView, tp: int | None) -> tuple[ReplicaId, int] | None:
        return view.least_resident(tp) if self._config.sticky else view.least_turns(tp)

    def _least_for_weight(self, view: ClusterView) -> tuple[ReplicaId, str] | None:
        weights = self._config.weights
        chosen = least_for_weight(
            view,
            lambda tp: self._least_of(view, tp),
            self._config.max_queue_length,
            lambda tp: weights.get(tp, tp),
        )
        return None if chosen is None else (chosen, "least load for its weight")

    def _next_below(self, view: ClusterView, limit: int) -> tuple[ReplicaId, str] | None:
        if len(self._ids) != len(view.replicas):  # Replicas are added but never removed.
            self._ids = sorted(view.replicas)
        ids = self._ids
        first = bisect_right(ids, self._last)
        for offset in range(len(ids)):
            replica_id = ids[(first + offset) % len(ids)]
            replica = view.replicas[replica_id]
            load = (
                replica.num_resident + replica.peer_resident
                if self._config.sticky
                else replica.num_turns + replica.peer_turns
            )
            if replica.status is ReplicaStatus.READY and load < limit:
                self._last = replica_id
                return replica_id, "next in turn"
        return None


@dataclass(frozen=True, slots=True)
class VerlRouterConfig:
    """Settings of the `verl` router."""

    scheduler_type: Literal["verl"] = "verl"


class VerlRouter:
    """Routes as verl does: a trajectory stays on the replica that had the fewest requests at its start.

    Unlike `load_balance`, it does not count trajectories that are in a tool call, and never delays a turn. Ties go to
    the replica that has had its load longest, whereas verl breaks them at random. When only recording a verl job, it
    follows verl's own choices.
    """

    def __init__(self, config: VerlRouterConfig, rng: np.random.Generator) -> None:
        self._placement = Placement(self._choose)
        self._placed: dict[TrajectoryId, ReplicaId] = {}

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Assign ready turns to replicas."""
        if isinstance(event, TurnPlaced):
            self._placed[event.trajectory_id] = event.replica_id
        return self._placement.on_event(event, view)

    def _choose(self, trajectory: TrajectoryView, view: ClusterView) -> tuple[ReplicaId, str] | None:
        if (placed := self._placed.pop(trajectory.trajectory_id, None)) is not None:
            return placed, "chosen by verl"
        home = view.replicas.get(trajectory.replica_id)
        if home is not None and home.status is ReplicaStatus.READY:
            return trajectory.replica_id, "sticky"
        least = view.least_turns()
        return None if least is None else (least[0], "fewest requests")
