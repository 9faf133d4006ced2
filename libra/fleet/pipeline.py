"""The spec of one RL job (pipeline) in a shared GPU pool: each role's GPUs, and the cost of reassigning them.

`libra.fleet.registration` validates user input and builds these specs before anything starts.

A set of GPUs is a bit mask, whose bit i is GPU i of the pool. Intersection, union and size are each one operation,
as fast for 1,024 GPUs as for 4. So an allocator can afford them for every replica of a hundred pipelines in every
decision.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from libra.fleet.names import Role

GpuSet: TypeAlias = int

NO_GPUS: Final[GpuSet] = 0


def gpu_set(gpu_ids: Iterable[int]) -> GpuSet:
    """Return the bit mask of the given non-negative GPU ids."""
    gpus = NO_GPUS
    for gpu_id in gpu_ids:
        gpus |= 1 << gpu_id
    return gpus


def gpu_ids(gpus: GpuSet) -> tuple[int, ...]:
    """Return the GPU ids in a bit mask, in ascending order."""
    found: list[int] = []
    while gpus:
        lowest = gpus & -gpus
        found.append(lowest.bit_length() - 1)
        gpus ^= lowest
    return tuple(found)


def gpu_ranges(gpus: GpuSet) -> str:
    """Format a GPU bit mask as ranges, such as `0-7, 12`, or as "" if it is empty."""
    ranges: list[list[int]] = []
    for gpu_id in gpu_ids(gpus):
        if ranges and ranges[-1][-1] == gpu_id - 1:
            ranges[-1][1:] = [gpu_id]
        else:
            ranges.append([gpu_id])
    return ", ".join("-".join(map(str, ends)) for ends in ranges)


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The GPUs and TP size of one worker group, such as a pipeline's trainer or rollout.

    `gpu_ids` is ascending, and replica (rank) r owns `gpu_ids[r * tp : (r + 1) * tp]`.
    """

    gpu_ids: tuple[int, ...]
    tp: int = 1

    @property
    def gpus(self) -> GpuSet:
        """All GPUs of the worker group, as a bit mask."""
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
        """The rollout worker group, which is the only one that can grow and shrink."""
        return self.clusters[Role.ACTOR_INFER]

    @property
    def all_gpus(self) -> GpuSet:
        """The union of the GPUs of all the pipeline's roles."""
        return gpu_set(gpu_id for cluster in self.clusters.values() for gpu_id in cluster.gpu_ids)
