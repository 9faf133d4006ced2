"""What only the outermost layer of a program may ask: wall clock, cores, the state of the source tree.

Nothing inside libra imports it; the command lines of both worlds do.
"""

import hashlib
import json
import os
import platform
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path

from libra.record.manifest import HostInfo

WORLD_PACKAGES = {"sim": ("libra", "sim"), "executor": ("libra", "executor")}
"""The packages whose sources a result depends on, by the `world` of its manifest."""

_ROOT = Path(__file__).resolve().parents[2]
_BUILD = _ROOT / "libra" / "_build"
"""What setup.py adds to a wheel."""


class HostClock:
    """Wall time of a run."""

    def __init__(self) -> None:
        self._started = datetime.now(UTC)
        self._start_s = time.monotonic()

    def elapsed_s(self) -> float:
        """Seconds since construction."""
        return time.monotonic() - self._start_s

    def info(self) -> HostInfo:
        """For the run's `host.json`."""
        return HostInfo(
            started_at=self._started.isoformat(timespec="seconds"),
            ended_at=datetime.now(UTC).isoformat(timespec="seconds"),
            wall_s=self.elapsed_s(),
            shape={"cores": cpu_count(), "machine": platform.machine(), "python": platform.python_version()},
        )


def cpu_count() -> int:
    """Cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def git_state(packages: Sequence[str]) -> tuple[str, bool]:
    """Commit of the source tree and whether these packages have changes; ("", False) where that is unknown."""
    if (stamp := _BUILD / "commit.json").is_file():
        state = json.loads(stamp.read_bytes())
        return state["commit"], state["dirty"]
    # Without its own .git, the package may lie in an environment inside another project's repository.
    commit = _git("rev-parse", "HEAD") if (_ROOT / ".git").exists() else None
    if commit is None:
        return "", False
    return commit.strip(), bool(_git("status", "--porcelain", "--", *packages))


def code_hash(packages: Sequence[str]) -> str:
    """SHA-256 over the source files of the packages that a result depends on.

    The files are read again only if a name, a size or a time of change differs from the last call's.
    """
    names = ["/".join(parts) for package in packages for parts in sorted(_source_files(package))]
    return _hash_of(str(_ROOT), tuple((name, _stamp(name)) for name in names))


def _stamp(name: str) -> tuple[int, ...]:
    found = os.stat(f"{_ROOT}/{name}")
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


@lru_cache(maxsize=4)
def _hash_of(root: str, files: tuple[tuple[str, tuple[int, ...]], ...]) -> str:
    digest = hashlib.sha256()
    for name, _ in files:
        digest.update(name.encode())
        with open(f"{root}/{name}", "rb", buffering=0) as file:
            digest.update(file.read())
    return digest.hexdigest()


def _source_files(package: str) -> Iterator[tuple[str, ...]]:
    """Yield the parts of each path below the root. Every run asks, and `Path.rglob` takes several times as long."""
    folders: list[tuple[str, ...]] = [(package,)]
    build = ("libra", _BUILD.name)
    for parts in folders:
        with suppress(OSError), os.scandir(os.path.join(_ROOT, *parts)) as entries:
            for entry in entries:
                path = (*parts, entry.name)
                if entry.is_dir(follow_symlinks=False):
                    if entry.name != "__pycache__" and path != build:
                        folders.append(path)
                elif entry.name.endswith((".py", ".yaml")) and entry.is_file():
                    yield path


def _git(*arguments: str) -> str | None:
    try:
        done = subprocess.run(
            ["git", "-C", str(_ROOT), *arguments], capture_output=True, text=True, timeout=10, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    return done.stdout if done.returncode == 0 else None
