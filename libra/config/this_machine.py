"""Detects this machine's GPUs and matches them to the cost model's hardware catalogue."""

import os
import re
import subprocess
from typing import Any, Final

from libra.cost.hardware import find_gpu, gpu_names

_QUERY: Final = (
    "nvidia-smi",
    "--query-gpu=index,uuid,name,memory.total,memory.used",
    "--format=csv,noheader,nounits",
)
_MEMORY_TOLERANCE: Final = 0.05


def find_gpus() -> list[dict[str, Any]] | None:
    """Return `name`, `total_gib` and `used_gib` of each visible GPU, or None if nvidia-smi does not work."""
    try:
        table = subprocess.run(_QUERY, capture_output=True, text=True, timeout=30, check=True).stdout
        return visible_gpus(table, os.environ.get("CUDA_VISIBLE_DEVICES"))  # noqa: TID251 - it describes the machine
    except (OSError, ValueError, subprocess.SubprocessError):
        return None


def visible_gpus(table: str, visible: str | None) -> list[dict[str, Any]]:
    """Parse nvidia-smi's CSV output and return the GPUs selected by CUDA_VISIBLE_DEVICES.

    Args:
        visible: The variable's value, which lists indices or UUIDs in the order to return. None selects all.
    """
    rows = [[cell.strip() for cell in line.split(",")] for line in table.splitlines()]
    if visible is not None:
        rows = [row for name in visible.split(",") for row in rows if name.strip() in row[:2]]
    return [{"name": row[2], "total_gib": int(row[3]) / 1024, "used_gib": int(row[4]) / 1024} for row in rows]


def hardware_of(name: str, total_gib: float) -> str | dict[str, Any]:
    """Return the `hardware_config` value for a detected GPU.

    A GPU that is not in the catalogue gets the speed of the entry with the closest memory size.
    """
    memories = {each: find_gpu(each).memory_gib for each in gpu_names() if each != "CPU"}
    joined = re.sub(r"(?<=RTX) |(?<=PRO) ", "", name.upper())
    known = next((each for each in memories if each in re.split(r"\W+", joined)), None)
    if known and abs(memories[known] / total_gib - 1) < _MEMORY_TOLERANCE:
        return known
    base = known or min(memories, key=lambda each: abs(memories[each] - total_gib))
    return {
        "base": base,
        "name": name if known else f"{name}, modelled as {base}",
        "memory_gib": round(total_gib, 2),
    }
