"""What the planner has to decide on: the GPUs, what they may be used for, and what everything costs.

Guarantees that a problem holds all that a plan depends on beside the history of trajectories, and nothing that
changes while it is solved: the same problem and the same history give the same plan in the simulator and on a
cluster.
"""

from dataclasses import dataclass, field
from itertools import pairwise
from math import ceil
from typing import Literal, TypeAlias

from libra.core._asynchrony import batches_ahead
from libra.core.errors import UserError
from libra.cost._memory_plan import EngineMemory
from libra.cost.hardware import Gpu, Model
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.sync import SyncCost
from libra.cost.training.layout_search import CONTEXT_DEGREES as CONTEXT_DEGREES  # released under this module
from libra.cost.training.layout_search import TrainerLayoutConfig
from libra.cost.training.step_time import TrainCostConfig
from libra.workloads._real_job import EpisodeSlots

Routing: TypeAlias = Literal["by_length", "by_size", "evenly"]
"""How the router shares trajectories between replicas: long ones go where they end soonest; each replica has as many
as its GPUs; each has as many."""


@dataclass(frozen=True, slots=True)
class Constraints:
    """What a plan may look like; an empty tuple or 0 leaves it open.

    rollout_tp, train_tp, train_pp, train_cp: degrees. mixes: which degrees replicas may have together, each rising; a
    router with a bucket for large replicas cannot do without any. micro_batch_tokens: of the trainer, to choose from.
    node_pattern: TP degrees of the replicas of one node; all replicas come in such sets. heterogeneous: at least two
    different degrees among the replicas. granularity_gpus: the trainer gets a multiple of it. min_train_gpus,
    min_rollout_gpus: at least so many are used for either. train_gpus, rollout_tp_list: exactly these.
    copy_gpus: of a whole copy of the model in the trainer, which is what loans are made of.
    """

    rollout_tp: tuple[int, ...] = ()
    mixes: tuple[tuple[int, ...], ...] = ()
    train_tp: tuple[int, ...] = ()
    train_pp: tuple[int, ...] = ()
    train_cp: tuple[int, ...] = ()
    micro_batch_tokens: tuple[int, ...] = ()
    node_pattern: tuple[int, ...] = ()
    heterogeneous: bool = False
    granularity_gpus: int = 1
    min_train_gpus: int = 1
    min_rollout_gpus: int = 1
    train_gpus: int = 0
    rollout_tp_list: tuple[int, ...] = ()
    copy_gpus: int = 0

    @property
    def named_tp(self) -> tuple[int, ...]:
        """TP degrees that replicas may have; empty for any."""
        return self.rollout_tp_list or self.node_pattern or self.rollout_tp

    @property
    def is_free(self) -> bool:
        """Whether the number of replicas of each degree is the planner's choice."""
        return not (self.rollout_tp_list or self.node_pattern)

    def misfit(self, gpus_per_node: int) -> tuple[int, int] | None:
        """Of the TP degrees that are named for replicas and a node's GPUs, the first that does not divide the next
        larger, and that; None where all do, as a search wants it."""
        named = {*self.rollout_tp, *self.node_pattern, *self.rollout_tp_list, gpus_per_node}
        return next(((small, large) for small, large in pairwise(sorted(named)) if large % small), None)


@dataclass(frozen=True, slots=True)
class TrainerAbilities:
    """What the world's trainer can do.

    transformer_engine: whether it splits sequences over CP and TP ranks, as Libra's trainer always does.
    uneven_batches: whether data-parallel replicas may get different numbers of trajectories; one that may not wants a
    batch that DP divides. layout: the only one that it has (`libra.core.events.LAYOUT`), where that cannot
    change while it runs; empty for any.
    """

    transformer_engine: bool = True
    uneven_batches: bool = True
    layout: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Cycle:
    """From a publication of weights until all trajectories that it let begin have been trained on.

    num_steps: train steps of it: as many as a token may be old and one, up to the next publication. num_closing:
    those that begin only when the longest trajectory has ended. num_trajectories: of all steps. num_beginning: that
    begin together, when the publication opens the gate. num_queued: those of them that have to wait for others to
    end, because of the limit on trajectories under way.
    """

    num_steps: int
    num_closing: int
    num_trajectories: int
    num_beginning: int
    num_queued: int


@dataclass(frozen=True, slots=True)
class Problem:
    """See the module.

    replicas: cost of a replica of each TP degree that is known, in any order. trainer: how the trainer shares the
    model; what it gives is kept and what it leaves open is chosen. batch_size, max_concurrent_rollouts: trajectories.
    max_head_offpolicyness, sync_interval: train steps. max_num_seqs: of one engine.
    longest_sequence_tokens: that a trajectory may reach; trainer and every replica must hold one. whole_node_gpus: of
    the machines, where the problem has a part of one only; 0 for `gpus_per_node`. stream_training: the trainer
    accumulates gradients as groups of `group_size` trajectories complete. train_scale, rollout_scale: factors on the
    predicted times of training and of rollout, which a run finds from its measured steps. max_batches_ahead: None
    for `max_head_offpolicyness`. waits_for_old: the trainer waits for groups that would pass that limit.
    filters_groups: dynamic sampling is on. kept_share: of the groups that it keeps. recomputes_after_load:
    trajectories in flight lose their KV cache in a weight load. max_num_batched_tokens: of an engine's step.
    counts_all_work: see `PlannerConfig`. engine_memory: for plans that colocate.
    dispersed_kv: see `RolloutCostConfig`. slots: of tools and rewards; None where all run at once.
    """

    gpu: Gpu
    model: Model
    num_nodes: int
    gpus_per_node: int
    replicas: tuple[ReplicaCost, ...]
    trainer: TrainerLayoutConfig
    train_cost: TrainCostConfig
    sync: SyncCost
    batch_size: int
    max_concurrent_rollouts: int
    max_head_offpolicyness: int
    sync_interval: int
    max_num_seqs: int
    longest_sequence_tokens: int
    abilities: TrainerAbilities = TrainerAbilities()
    routing: Routing = "by_length"
    constraints: Constraints = Constraints()
    whole_node_gpus: int = 0
    stream_training: bool = False
    group_size: int = 1
    train_scale: float = 1.0
    rollout_scale: float = 1.0
    max_batches_ahead: float | None = None
    waits_for_old: bool = True
    filters_groups: bool = False
    kept_share: float = 1.0
    recomputes_after_load: bool = True
    max_num_batched_tokens: int = 2048
    counts_all_work: bool = True
    engine_memory: EngineMemory = field(default_factory=EngineMemory)
    dispersed_kv: str = "always"
    slots: EpisodeSlots | None = None

    def __post_init__(self) -> None:
        least = (self.num_nodes, self.gpus_per_node, self.batch_size, self.max_concurrent_rollouts)
        if (lowest := min(*least, self.sync_interval, self.max_num_seqs, self.longest_sequence_tokens)) < 1:
            raise UserError(
                f"planning problem: nodes, GPUs, batch, limits and intervals must be at least 1, got {lowest}"
            )
        if self.max_head_offpolicyness < 0:
            raise UserError(
                "planning problem: max_head_offpolicyness must not be negative, got "
                f"{self.max_head_offpolicyness}"
            )
        if not 0 < self.kept_share <= 1:
            raise UserError(f"planning problem: kept_share must lie in (0, 1], got {self.kept_share}")
        pattern = self.constraints.node_pattern
        if sum(pattern) > self.gpus_per_node:
            raise UserError(
                f"{list(pattern)} takes {sum(pattern)} GPUs of a node with {self.gpus_per_node}; list fewer",
                key="global_resource_planner.rollout_node_tp_pattern",
            )
        degrees = [cost.tp for cost in self.replicas]
        if not degrees or len(set(degrees)) < len(degrees):
            raise UserError(f"planning problem: one replica cost of each TP size is needed, not of {degrees}")

    @property
    def num_gpus(self) -> int:
        """All GPUs."""
        return self.num_nodes * self.gpus_per_node

    @property
    def micro_batch_tokens(self) -> tuple[int, ...]:
        """Of the trainer, to choose from; 0 leaves it to the memory plan."""
        only = self.abilities.layout[-1:]
        return self.constraints.micro_batch_tokens or only or (self.trainer.micro_batch_tokens,)

    @property
    def batches_ahead(self) -> float:
        """The work that may start beyond the batch of the next step."""
        return batches_ahead(self)

    @property
    def has_two_limits(self) -> bool:
        """Whether the work ahead differs from the age limit, so that younger groups take the place of stragglers."""
        return self.batches_ahead > 0 and self.batches_ahead != self.max_head_offpolicyness

    @property
    def cycle(self) -> Cycle:
        """What the limit on the work ahead makes of the steps."""
        in_time = ceil(self.batches_ahead) + 1
        num_steps = -(-in_time // self.sync_interval) * self.sync_interval
        beginning = self.sync_interval * self.batch_size
        return Cycle(
            num_steps=num_steps,
            num_closing=1 + num_steps - in_time,
            num_trajectories=ceil(
                (self.batches_ahead + 1 if self.has_two_limits else num_steps) * self.batch_size
            ),
            num_beginning=beginning,
            num_queued=max(0, beginning - self.max_concurrent_rollouts),
        )

    def replica(self, tp: int) -> ReplicaCost:
        """The cost of a replica of this degree. Raises UserError where it is not known."""
        for cost in self.replicas:
            if cost.tp == tp:
                return cost
        known = ", ".join(str(cost.tp) for cost in self.replicas)
        raise UserError(f"no cost of a replica of TP {tp} is known here; known: {known}")
