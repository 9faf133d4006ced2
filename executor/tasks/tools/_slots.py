"""How many programs may run at once, where the job leaves that to Libra."""

import os
from typing import Final

_ON_ONE_HOST: Final = 8
_SHARE_OF_CORES: Final = 0.75
"""The other cores are for the node's engines and trainer ranks, and for the driver."""


def slots_of(max_concurrent: int) -> int:
    """Return the slots that `sandbox.max_concurrent` stands for on the driver's host."""
    return max_concurrent or _ON_ONE_HOST


def slots_by_cores() -> int:
    """Return this node's slots. A Slurm without a task plugin leaves all cores in view, whatever the job has."""
    cores = len(os.sched_getaffinity(0))
    if (granted := os.environ.get("SLURM_CPUS_ON_NODE", "")).isdecimal():
        cores = min(cores, int(granted))
    return max(1, int(_SHARE_OF_CORES * cores))
