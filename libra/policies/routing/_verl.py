"""`verl`: verl's own routing, which keeps a trajectory on the replica that had the fewest requests at its start.

Unlike `load_balance`, it does not count trajectories that run a tool, and never holds a turn back. verl breaks ties
at random, and this takes equally loaded replicas in turn. In a job that is only recorded, it follows verl's choices.
"""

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
    """Config of `verl`."""

    scheduler_type: Literal["verl"] = "verl"


class VerlRouter:
    """See the module."""

    def __init__(self, config: VerlRouterConfig, rng: np.random.Generator) -> None:
        self._placement = Placement(self._choose)
        self._placed: dict[TrajectoryId, ReplicaId] = {}

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Place turns that have become ready."""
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
