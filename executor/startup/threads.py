"""Chooses the thread count for trainer ranks and engine workers in CPU-only runs."""

import math
import os
from contextlib import suppress
from pathlib import Path

from executor.startup.plan import RunPlan


def cpu_threads(plan: RunPlan) -> int:
    """Return the number of CPU threads per trainer rank or engine worker.

    This is 1, except in a single-machine CPU run in which training and rollout never overlap. There each side
    uses all cores in its turn, so the cores are divided among the trainer ranks, and `OMP_NUM_THREADS` caps
    the result.
    """
    layout = plan.layout
    overlaps = not layout.colocated or layout.dedicated or plan.resolved.experiment.stream_training
    if layout.on_gpus or overlaps or plan.installed is None or plan.abilities.spans_nodes:
        return 1
    limits = [max(1, _num_cores() // sum(layout.train_gpus))]
    with suppress(KeyError, ValueError):
        limits.append(max(1, int(os.environ["OMP_NUM_THREADS"])))
    return min(limits)


def _num_cores() -> int:
    """Count the physical cores that this process may use, within its container's quota."""
    cores: set[str] = set()
    for cpu in os.sched_getaffinity(0):
        siblings = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
        cores.add(siblings.read_text() if siblings.is_file() else str(cpu))
    with suppress(OSError, ValueError):
        quota, period = Path("/sys/fs/cgroup/cpu.max").read_text().split()
        return min(len(cores), math.ceil(int(quota) / int(period)))
    return len(cores)
