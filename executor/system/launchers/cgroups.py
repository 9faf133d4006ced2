"""Finds the host memory available to this process, respecting job or container cgroup limits."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the lowest of physical memory and the limits of this process's cgroup (v1 or v2) and ancestors."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for path in _limit_files(root):
        with contextlib.suppress(OSError, ValueError):  # The file is absent or contains `max`.
            limits.append(int(path.read_bytes()))
    return min(limits)


def _limit_files(root: Path) -> Iterator[Path]:
    try:
        lines = os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, group = line.partition(":")[2].partition(":")
        if controllers and "memory" not in controllers.split(","):
            continue
        name, own = "memory.limit_in_bytes" if controllers else "memory.max", Path(group.lstrip("/"))
        yield from (root / "sys/fs/cgroup" / controllers / each / name for each in (own, *own.parents))
