"""The per-node GPUs, cores and memory that a Slurm batch script requests."""

import math
import re
from collections.abc import Sequence
from typing import Final

from executor.startup.checks.memory import host_parts_gib
from executor.startup.plan import RunPlan
from libra.core.errors import UserError
from libra.system.slurm.config import option_values

_CORES_PER_GPU: Final = 4
"""The CPU cores per GPU: three for a TP 1 engine's busy processes, and one for a colocated trainer rank."""
_MEMORY_MARGIN: Final = 1.5
"""A factor on the host memory estimate, which omits the driver, its data and its tools."""
_CORES: Final = ("--cpus-per-task", "-c", "--cpus-per-gpu")
_MEMORY: Final = ("--mem", "--mem-per-cpu", "--mem-per-gpu")
_GPUS_PER_NODE: Final = ("--gpus-per-node", "--gpus-per-task")


def cores_and_memory(plans: Sequence[RunPlan], gpus_per_node: int) -> list[str]:
    """Return the sbatch options for the cores and memory that `slurm.options` leaves unset.

    If it sets neither, request whole nodes. Slurm would default to one core for all programs of a node, and
    memory to match.
    """
    given = plans[0].slurm.options
    has_cores, has_memory = option_values(given, *_CORES), option_values(given, *_MEMORY)
    if not has_cores and not has_memory:
        return ["--exclusive", "--mem=0"]
    if not has_memory:
        needed_gib = sum(
            max(sum(host_parts_gib(plan, node).values()) for node in plan.layout.used_nodes) for plan in plans
        )
        return [f"--mem={math.ceil(_MEMORY_MARGIN * needed_gib)}G"]
    return (
        [] if has_cores or "--exclusive" in given else [f"--cpus-per-task={_CORES_PER_GPU * gpus_per_node}"]
    )


def gpus(given: Sequence[str], gpus_per_node: int) -> tuple[list[str], list[str]]:
    """Return the sbatch GPU options to place before and after the user's options, `given`.

    They request `gpus_per_node` GPUs on each node, and are empty if `given` already requests GPUs.

    Raises:
        UserError: If `given` requests fewer than `gpus_per_node` GPUs.
    """
    gres = option_values(given, "--gres")[-1:]  # Slurm uses only the last `--gres`.
    listed = [each for value in gres for each in value.split(",") if re.match(r"(gres[:/])?gpu\b", each)]
    listed += [each for value in option_values(given, *_GPUS_PER_NODE)[-1:] for each in value.split(",")]
    counts = [each.rpartition(":")[2] for each in listed]
    if listed and (total := sum(int(each) if each.isdecimal() else 1 for each in counts)) < gpus_per_node:
        raise UserError(
            f"{','.join(listed)} gives each node {total} GPUs, and cluster.gpus_per_node is {gpus_per_node}; "
            "ask for that many, or configure fewer",
            key="slurm.options",
        )
    if listed or option_values(given, "--gpus", "-G", "--gpus-per-socket"):
        return [], []
    if gres and gres[0] != "none":
        return [], [f"--gres={gres[0]},gpu:{gpus_per_node}"]
    return ([], [f"--gres=gpu:{gpus_per_node}"]) if gres else ([f"--gres=gpu:{gpus_per_node}"], [])
