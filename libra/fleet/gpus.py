"""Sets of GPUs as integer bit masks, in which bit i is GPU i of the pool.

Intersection, union and size are each one operation, as fast for 1,024 GPUs as for 4. So an allocator can
afford them for every replica of a hundred pipelines in every decision.
"""

from collections.abc import Iterable
from typing import Final, TypeAlias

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
