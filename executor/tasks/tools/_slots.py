"""Default limits on the number of sandboxed programs that run concurrently."""

import os
from typing import Final

_DEFAULT_SLOTS: Final = 8
_CORE_FRACTION: Final = 0.75
"""The fraction of cores for sandboxes. The rest are for the node's engines, trainer ranks and driver."""


def slots_of(max_concurrent: int) -> int:
    """Return the sandbox concurrency limit on the driver's host: `max_concurrent`, or 8 if it is 0."""
    return max_concurrent or _DEFAULT_SLOTS


def slots_by_cores() -> int:
    """Return how many sandboxed programs this node can run at once, based on its usable cores.

    Without a task plugin, Slurm leaves all cores visible, so the count is also capped by the job's
    allocation.
    """
    cores = len(os.sched_getaffinity(0))
    if (granted := os.environ.get("SLURM_CPUS_ON_NODE", "")).isdecimal():
        cores = min(cores, int(granted))
    return max(1, int(_CORE_FRACTION * cores))
