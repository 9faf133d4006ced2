"""The description of a pipeline in a shared pool: each role's GPUs, and the cost of reassigning them.

`libra.fleet.registration` validates user input and builds these specs before anything starts.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from libra.fleet.gpus import NO_GPUS, GpuSet, gpu_set
from libra.fleet.names import Role


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The GPUs and TP size of one worker group, such as a pipeline's trainer or rollout.

    `gpu_ids` is ascending, and replica (rank) r owns `gpu_ids[r * tp : (r + 1) * tp]`.
    """

    gpu_ids: tuple[int, ...]
    tp: int = 1

    @property
    def gpus(self) -> GpuSet:
        """All GPUs of the cluster, as a bit mask."""
        return gpu_set(self.gpu_ids)

    @property
    def ranks(self) -> tuple[GpuSet, ...]:
        """The GPUs of each replica (rank), as bit masks."""
        starts = range(0, len(self.gpu_ids), self.tp)
        return tuple(gpu_set(self.gpu_ids[start : start + self.tp]) for start in starts)


@dataclass(frozen=True, slots=True)
class MoveCosts:
    """The seconds of useful GPU time lost when a rollout replica sleeps or wakes.

    Attributes:
        sleep_s: The time from the command until the memory is confirmed free, including draining.
        wake_s: The time until the replica serves the newest weights.
    """

    sleep_s: float = 0.0
    wake_s: float = 0.0


@dataclass(frozen=True, slots=True)
class PipelineSpec:
    """A validated description of an RL pipeline. `weight` sets its relative share of the GPU pool."""

    pipeline_id: str
    clusters: Mapping[Role, ClusterSpec]
    weight: float = 1.0
    costs: MoveCosts = field(default_factory=MoveCosts)

    @property
    def rollout(self) -> ClusterSpec:
        """The rollout cluster, which is the only one that can grow and shrink."""
        return self.clusters[Role.ACTOR_INFER]

    @property
    def all_gpus(self) -> GpuSet:
        """The union of the GPUs of all the pipeline's roles."""
        gpus = NO_GPUS
        for cluster in self.clusters.values():
            gpus |= cluster.gpus
        return gpus
