"""Small pools for tests of the fleet: pipelines that are built and awake, without a driver."""

import copy

from libra.fleet import events as ev
from libra.fleet.controller import Allocation, FleetConfig, FleetController
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import ClusterSpec, MoveCosts, PipelineSpec
from libra.fleet.view import NO_CHANGE, FleetPlan, FleetView


def spec(
    name: str, train: tuple[int, ...], infer: tuple[int, ...], tp: int = 1, **more: object
) -> PipelineSpec:
    """A pipeline that trains on `train` and rolls out on `infer`, a rank for each `tp` GPUs."""
    clusters = {Role.ACTOR_INFER: ClusterSpec(infer, tp)}
    if train:
        clusters[Role.ACTOR_TRAIN] = ClusterSpec(train, len(train))
    return PipelineSpec(name, clusters, **more)  # type: ignore[arg-type]


class Scripted:
    """An allocator that says what a test tells it to, once."""

    def __init__(self) -> None:
        self.next = NO_CHANGE

    def decide(self, view: FleetView) -> FleetPlan:
        """The plan at hand."""
        plan, self.next = self.next, NO_CHANGE
        return plan


def pool(num_gpus: int, allocator: object = None, **config: object) -> FleetController:
    """A controller that recounts its ledger after every event."""
    policy = Allocation(allocator or Scripted())  # type: ignore[arg-type]
    return FleetController(num_gpus, policy, FleetConfig(debug=True, **config))  # type: ignore[arg-type]


def content(view: object) -> tuple[object, ...]:
    """What a refusal must not change. (When something was last heard of a pipeline is no such thing.)"""
    ledger: object = view
    pipelines = {
        name: (each.spec, each.is_built, copy.copy(each.demand), [(r.state, r.epoch) for r in each.ranks])
        for name, each in ledger.pipelines.items()  # type: ignore[attr-defined]
    }
    gangs = {name: (gang.state, gang.priority) for name, gang in ledger.gangs.items()}  # type: ignore[attr-defined]
    sets = [getattr(ledger, name) for name in ("free", "draining", "promised", "leaving", "unhealthy")]
    return pipelines, gangs, copy.deepcopy(sets)


__all__ = ["MoveCosts", "Priority", "Role", "Scripted", "content", "ev", "pool", "spec"]
