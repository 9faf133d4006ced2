"""Tracks which of the user's files a block of code reads, using an audit hook on `open`.

The hook sees every file that Python code opens, wherever the path came from, but misses files opened by
native code. To cover those, workload readers declare their files (`sim.sweeps.grid.file_digests`), and paths
in a policy's settings count as read. `untracked.py` detects code that may have other inputs.

Imported modules are not tracked here, since they are hashed as code. A Python file that user code reads or
runs by path is tracked. What finalizers open during a garbage collection belongs to earlier code, and is not.
"""

import gc
import hashlib
import os
import sys
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, lru_cache
from importlib.util import source_from_cache
from pathlib import Path
from typing import Any, Final

from libra.usercode.shadowing import PACKAGES
from libra.usercode.sources import is_users_file

_SYSTEM_FOLDERS: Final = ("/proc", "/sys", "/dev", "/etc", "/usr/share", "/usr/lib")
_CODE: Final = (".egg-info", ".dist-info", ".compiled")
_LOADERS: Final = frozenset({"_find_and_load", "updatecache"})
"""The stdlib functions that read source files for an import, a traceback or `inspect`."""
_LARGE_BYTES: Final = 1 << 20
"""The minimum file size for caching a digest. A smaller file can be written twice within one timestamp tick."""

_FileSignature = tuple[int, int, int, int]


@dataclass(slots=True)
class Reads:
    """A log of the files that code opened, in order, with their size and timestamps when opened."""

    opened: dict[str, _FileSignature | None] = field(default_factory=dict[str, _FileSignature | None])
    written: set[str] = field(default_factory=set[str])
    named: dict[str, _FileSignature] = field(default_factory=dict[str, _FileSignature])

    def files(self) -> list[str]:
        """Return the absolute paths of the user's files that the code read and never wrote.

        Files that the code tried to open but that do not exist are included.
        """
        unchanged = {path: stamp for path, stamp in self.named.items() if stamp == _file_signature(path)}
        return [
            path
            for path, stamp in (unchanged | self.opened).items()
            if (stamp or not os.path.lexists(path)) and path not in self.written and is_input(path)
        ]

    def rewritten(self) -> list[str]:
        """Return the user's files that the code changed after it had read them, or had found them missing."""
        return [
            path for path in self.opened if path in self.written and self.has_changed(path) and is_input(path)
        ]

    def add_named(self, texts: Iterable[object]) -> None:
        """Count any existing file paths in `texts` as read, since native code opens files undetected.

        A file that is later written does not count.
        """
        for text in texts:
            if isinstance(text, str) and "\0" not in text and (stamp := _file_signature(text)):
                self.named[os.path.abspath(text)] = stamp

    def has_changed(self, path: str) -> bool:
        """Return whether a file was changed after it was first opened."""
        return path in self.opened and self.opened[path] != _file_signature(path)


_current: ContextVar[Reads | None] = ContextVar("reads", default=None)
_is_collecting: ContextVar[bool] = ContextVar("is_collecting", default=False)


@contextmanager
def watching_reads() -> Generator[Reads]:
    """Record the files that this thread opens inside the `with` block."""
    _install_hook()
    token = _current.set(reads := Reads())
    try:
        yield reads
    finally:
        _current.reset(token)


def digest_of(path: str) -> str:
    """Return the SHA-256 of a file as it is now, or an empty string if it cannot be read."""
    if (stamp := _file_signature(path)) is None:
        return ""
    try:
        return _large_digest(path, stamp) if stamp[0] >= _LARGE_BYTES else _sha256(path)
    except OSError:
        return ""


@lru_cache(maxsize=1024)
def _large_digest(path: str, stamp: _FileSignature) -> str:
    return _sha256(path)


def _sha256(path: str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@cache
def _install_hook() -> None:
    sys.addaudithook(_on_audit)
    gc.callbacks.append(lambda phase, _: _is_collecting.set(phase == "start"))


def _on_audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open" or (reads := _current.get()) is None or isinstance(arguments[0], int):
        return
    name = os.fsdecode(arguments[0])
    # Python tries each entry of `sys.path` that is no folder as an archive.
    if _is_collecting.get() or name in sys.path:
        return
    path = os.path.abspath(name)
    if path.endswith((".py", ".pyc")):
        if not _is_run_by_path():
            return
        with suppress(ValueError):
            path = source_from_cache(path)
    if arguments[2] & (os.O_WRONLY | os.O_RDWR):
        reads.written.add(path)
    if not arguments[2] & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL) and path not in reads.opened:
        reads.opened[path] = _file_signature(path)


def _is_run_by_path() -> bool:
    """Return whether the `open` being audited comes from code other than Libra, an import or a traceback."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    while frame is not None and frame.f_code.co_name not in _LOADERS:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in sys.stdlib_module_names or is_users_file(frame.f_globals.get("__file__")):
            return package not in PACKAGES
        frame = frame.f_back
    return False


def _file_signature(path: str) -> _FileSignature | None:
    """Return a file's (size, mtime, ctime, inode), or None if it is not a regular file."""
    if not os.path.isfile(path):
        return None
    status = os.stat(path)
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino


def is_input(path: str) -> bool:
    """Return whether a file belongs to the user rather than to Python, a package or the OS."""
    file = Path(path)
    is_code = any(part.endswith(_CODE) for part in file.parts)
    is_system = any(map(file.is_relative_to, _SYSTEM_FOLDERS)) and not file.is_relative_to("/dev/shm")
    is_system = is_system or "zoneinfo" in file.parts  # conda installs time zone data next to its Python.
    return not is_code and not is_system and is_users_file(path)
