"""The GPU ledger's mutable state of pipelines, replicas and requests, exposed by `libra.fleet.view`."""

from dataclasses import dataclass, field
from math import inf
from typing import Final

from libra.fleet.demand import Demand
from libra.fleet.gpus import NO_GPUS, GpuSet, gpu_ids, gpu_set
from libra.fleet.names import Priority, Role, cluster_id
from libra.fleet.pipeline import PipelineSpec
from libra.fleet.view import GangState, RankState

_ACTIVE: Final = RankState.ACTIVE  # Cached, because enum member lookup is slow (see `Word`).

WITH_MEMORY: Final = (RankState.LOADING, RankState.ACTIVE, RankState.DRAINING)
"""The states in which a rollout replica occupies its GPUs."""
REVOCABLE: Final = (RankState.ACTIVE, RankState.PROMISED)
"""The states from which an allocation plan may put a rollout replica to sleep."""


@dataclass(slots=True)
class Rank:
    """The mutable state of one rollout replica (rank), which allocators read as a `RankView`.

    Attributes:
        epoch: The sequence number of its last wake or sleep command.
        deadline_s: When that command must be acknowledged.
    """

    index: int
    gpus: GpuSet
    state: RankState = RankState.ASLEEP
    since_s: float = 0.0
    inflight_tokens: int = 0
    epoch: int = 0
    deadline_s: float = inf


@dataclass(slots=True)
class Gang:
    """The mutable state of an all-or-nothing GPU request, which allocators read as a `GangView`."""

    pipeline_id: str
    role: Role
    priority: Priority
    gpus: GpuSet
    requested_s: float
    expected_s: float = inf
    state: GangState = GangState.WAITING
    since_s: float = 0.0
    epoch: int = 0

    @property
    def cluster_id(self) -> str:
        """The requester's id, `<pipeline_id>_<role>`."""
        return cluster_id(self.pipeline_id, self.role)


@dataclass(slots=True)
class Pipeline:
    """The mutable state of one pipeline in the GPU pool, which allocators read as a `PipelineView`.

    Attributes:
        seen_s: The time of its last message.
    """

    spec: PipelineSpec
    tp: int
    ranks: list[Rank]
    seen_s: float
    gpus: GpuSet = NO_GPUS
    gang_gpus: GpuSet = NO_GPUS
    changed_s: float = 0.0
    is_built: bool = False
    demand: Demand = field(default_factory=Demand)
    asleep: int = 0
    promised: int = 0
    loading: int = 0
    active: int = 0
    draining: int = 0
    serving_gpus: GpuSet = NO_GPUS
    revocable_gpus: GpuSet = NO_GPUS
    unserved_since_s: float = inf
    num_moves: int = 0
    revision: int = 0

    @classmethod
    def of(cls, spec: PipelineSpec, now_s: float) -> "Pipeline":
        """Create the state of a new pipeline, with all rollout replicas asleep."""
        ranks = [Rank(index, gpus, since_s=now_s) for index, gpus in enumerate(spec.rollout.ranks)]
        gang_gpus = NO_GPUS
        for role, cluster in spec.clusters.items():
            gang_gpus |= cluster.gpus if role is not Role.ACTOR_INFER else NO_GPUS
        return cls(
            spec,
            spec.rollout.tp,
            ranks,
            now_s,
            gpus=spec.rollout.gpus,
            gang_gpus=gang_gpus,
            changed_s=now_s,
            asleep=(1 << len(ranks)) - 1,
        )

    def move(self, rank: Rank, state: RankState, now_s: float) -> None:
        """Move a rollout replica to `state`: asleep, promised, loading, active or draining.

        This also updates the job's set of replicas in each state, its sets of serving and revocable GPUs (all
        bit masks), and the change counters that tell allocators to refresh their caches.
        """
        bit = 1 << rank.index
        before = rank.state
        rank.state, rank.since_s = state, now_s
        self.changed_s = now_s
        self.num_moves += 1
        setattr(self, before, getattr(self, before) ^ bit)
        setattr(self, state, getattr(self, state) | bit)
        if before is _ACTIVE or state is _ACTIVE:
            self.serving_gpus ^= rank.gpus
        if (before in REVOCABLE) != (state in REVOCABLE):
            self.revocable_gpus ^= rank.gpus
        self.note_service(now_s)

    def note_service(self, now_s: float) -> None:
        """Record whether the pipeline is waiting for a serving replica, and since when.

        Call this after any change to its replicas or its need for GPUs. It also increments `revision`.
        """
        self.revision += 1
        if self.active:
            self.demand.served = True
        if self.active or not self.demand.is_open:
            self.unserved_since_s = inf
        elif self.unserved_since_s == inf:
            self.unserved_since_s = now_s

    def recount(self) -> None:
        """Assert that the cached bit masks match the states of the individual replicas."""
        for state in RankState:
            ranks = sum(1 << rank.index for rank in self.ranks if rank.state is state)
            assert ranks == getattr(self, state), f"{self.spec.pipeline_id}: ranks that are {state}"
        serving_gpus = gpu_set(
            gpu for rank in self.ranks if rank.state is RankState.ACTIVE for gpu in gpu_ids(rank.gpus)
        )
        assert serving_gpus == self.serving_gpus, f"{self.spec.pipeline_id}: GPUs of active ranks"
        revocable_gpus = sum(rank.gpus for rank in self.ranks if rank.state in REVOCABLE)
        assert revocable_gpus == self.revocable_gpus, f"{self.spec.pipeline_id}: GPUs that a plan may take"

    @property
    def gpus_with_memory(self) -> GpuSet:
        """The GPUs of the replicas that are loading, serving or draining."""
        gpus = NO_GPUS
        for rank in self.ranks:
            if rank.state in WITH_MEMORY:
                gpus |= rank.gpus
        return gpus
