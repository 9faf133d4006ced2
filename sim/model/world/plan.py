"""What the simulated cluster is made of, and what it could be made of while a run goes on."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from libra.core.events import ReplicaReady
from libra.core.ids import ActionId, NodeId, ReplicaId, WeightVersion
from libra.cost.training._shared_prompts import Group
from libra.cost.transitions import JoinTime
from sim.model.engine.cost import CostTable
from sim.model.engine.spec import EngineSpec


@dataclass(frozen=True, slots=True)
class ReplicaPlan:
    """What a replica is made of. load_t: ticks to load weights; start_t: ticks from start to ready.

    sleep_t, wake_t: ticks to free its GPUs for a colocated trainer, and to serve again with new weights.
    """

    replica_id: ReplicaId
    tp: int
    node_id: NodeId
    spec: EngineSpec
    cost: CostTable
    slow_cost: CostTable
    load_t: int
    start_t: int
    sleep_t: int = 0
    wake_t: int = 0

    def ready(self, closes: ActionId, version: WeightVersion) -> ReplicaReady:
        """It serves these weights."""
        spec = self.spec
        return ReplicaReady(
            closes,
            self.replica_id,
            self.tp,
            self.node_id,
            version,
            spec.num_blocks * spec.block_size,
            spec.max_num_seqs,
            spec.max_model_len,
        )


_SharedPrice: TypeAlias = Callable[[Sequence[Group], int, bool, bool], float]
"""Seconds from groups, the number of DP ranks (0 for all), whether the step is streamed, and whether it ends."""


@dataclass(frozen=True, slots=True)
class TrainerPlan:
    """What a trainer is made of: seconds of `step_s(num_tokens, num_trajectories)` and of a publication.

    part_s(trajectory_tokens, num_ranks, last): seconds of a part of a streamed step on so many DP ranks, 0 for all;
    None derives them from `step_s`. shared_s: replaces both for a trainer that shares prompts or skips groups.
    """

    step_s: Callable[[int, int], float]
    publish_s: float
    part_s: Callable[[Sequence[int], int, bool], float] | None = None
    shared_s: _SharedPrice | None = None

    def streamed_part_s(self, trajectory_tokens: Sequence[int], num_ranks: int = 0, *, last: bool) -> float:
        """Seconds of a part of a streamed step. The last part includes the update."""
        if self.part_s is not None:
            return self.part_s(trajectory_tokens, num_ranks, last)
        whole_s = self.step_s(sum(trajectory_tokens), len(trajectory_tokens))
        return whole_s if last else whole_s - self.step_s(0, 0)


class Trainers(Protocol):
    """The trainer in every layout that it may get, given as in `RunStarted`."""

    def plan(self, numbers: tuple[int, ...]) -> TrainerPlan:
        """What it is made of. Raises UserError where it cannot be built."""
        ...

    def resize(self, before: tuple[int, ...], after: tuple[int, ...], *, moves: bool) -> JoinTime:
        """What it takes to get from one to another. moves: on other GPUs."""
        ...


@dataclass(frozen=True, slots=True)
class Cluster:
    """The cluster, who has its GPUs at the start, and what a plan may bring.

    train_layout, node_gpus: as in `RunStarted`. replica: makes one, by id, TP degree and node; raises UserError.
    trainers: None where the trainer keeps its layout, or there is none. restart: what each change but a loan takes,
    for the executor's trainer.
    """

    num_nodes: int
    gpus_per_node: int
    train_layout: tuple[int, ...]
    node_gpus: tuple[int, ...]
    replica: Callable[[ReplicaId, int, NodeId], ReplicaPlan]
    trainers: Trainers | None = None
    restart: JoinTime | None = None
