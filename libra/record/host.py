"""Reads host state for run records: the wall clock, CPU count, git commit and source hash.

Only the outer layers of the simulator and the executor, such as their CLIs, may import this module. Nothing
inside `libra` does.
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

BACKEND_PACKAGES = {"sim": ("libra", "sim"), "executor": ("libra", "executor")}
"""The packages whose source code affects results, by backend (the manifest's `world`)."""

_ROOT = Path(__file__).resolve().parents[2]
_BUILD = _ROOT / "libra" / "_build"
"""The directory of build-time files that setup.py adds to a wheel."""


class HostClock:
    """A stopwatch for a run's wall-clock time."""

    def __init__(self) -> None:
        self._started = datetime.now(UTC)
        self._start_s = time.monotonic()

    def elapsed_s(self) -> float:
        """Return the seconds since construction."""
        return time.monotonic() - self._start_s

    def info(self) -> HostInfo:
        """Return the run's wall-clock times and a description of the machine, for `host.json`."""
        return HostInfo(
            started_at=self._started.isoformat(timespec="seconds"),
            ended_at=datetime.now(UTC).isoformat(timespec="seconds"),
            wall_s=self.elapsed_s(),
            shape={"cores": cpu_count(), "machine": platform.machine(), "python": platform.python_version()},
        )


def cpu_count() -> int:
    """Return the number of CPU cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def git_state(packages: Sequence[str]) -> tuple[str, bool]:
    """Return the git commit and whether `packages` have uncommitted changes, or ("", False) if unknown."""
    if (commit_file := _BUILD / "commit.json").is_file():
        state = json.loads(commit_file.read_bytes())
        return state["commit"], state["dirty"]
    # Without its own .git, the package may be installed in a virtualenv inside another project's repository.
    commit = _git("rev-parse", "HEAD") if (_ROOT / ".git").exists() else None
    if commit is None:
        return "", False
    return commit.strip(), bool(_git("status", "--porcelain", "--", *packages))


def code_hash(packages: Sequence[str]) -> str:
    """Return a SHA-256 over the source files of `packages`.

    The result is cached until a file's name, size or modification time changes.
    """
    names = ["/".join(parts) for package in packages for parts in sorted(_source_files(package))]
    return _hash_of(str(_ROOT), tuple((name, _file_fingerprint(name)) for name in names))


def _file_fingerprint(name: str) -> tuple[int, ...]:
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
    """Yield the path components of each source file in a package, relative to the source root.

    Every run calls this function, so it avoids `Path.rglob`, which is several times slower.
    """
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
