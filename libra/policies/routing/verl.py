"""The `verl` router, which reproduces verl's sticky least-requests load balancing."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

import numpy as np

from libra.core.actions import Action
from libra.core.events import Event, TurnPlaced
from libra.core.ids import ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.routing.placement import Placement


@dataclass(frozen=True, slots=True)
class VerlRouterConfig:
    """Settings of the `verl` router."""

    scheduler_type: Literal["verl"] = "verl"


class VerlRouter:
    """Routes as verl does: a trajectory stays on the replica that had the fewest requests at its start.

    Unlike `load_balance`, it does not count trajectories that are in a tool call, and never delays a turn. It
    breaks ties round-robin, whereas verl breaks them at random. When only recording a verl job, it follows
    verl's own choices.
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
