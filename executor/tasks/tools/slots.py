"""Default limits on the number of sandboxed programs that run concurrently."""

import os

from libra.config.tasks.parts import CORE_FRACTION, SandboxConfig


def slots_of(max_concurrent: int) -> int:
    """Return how many sandboxed programs may run at once on this host: `max_concurrent`, or 8 if it is 0."""
    return max_concurrent or SandboxConfig().max_concurrent


def slots_by_cores() -> int:
    """Return how many sandboxed programs this node can run at once: 75 % of its usable cores.

    Slurm may leave all cores visible (without a task plugin), so only as many count as the job was allocated.
    """
    cores = len(os.sched_getaffinity(0))
    if (granted := os.environ.get("SLURM_CPUS_ON_NODE", "")).isdecimal():
        cores = min(cores, int(granted))
    return max(1, int(CORE_FRACTION * cores))
