"""Finds the user's files that a piece of code reads, whichever setting or policy names them.

Python reports each `open` to an audit hook. A library that opens files in native code goes unseen, so the readers of
workloads also declare their files (`sim.sweeps.grid.file_digests`), and a policy's settings name its own. Imported
modules count as code, by what was loaded, but a Python file that the user's code reads or runs by its path is an
input like any other.
"""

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

from libra.system._usercode.shadowing import PACKAGES
from libra.system._usercode.sources import is_users_file

_NO_INPUTS: Final = ("/proc", "/sys", "/dev", "/etc", "/usr/share", "/usr/lib")
_CODE: Final = (".egg-info", ".dist-info", ".compiled")
_LOADERS: Final = frozenset({"_find_and_load", "updatecache"})
"""The functions of Python that read source for an import, and for a traceback or `inspect`."""
_LARGE_BYTES: Final = 1 << 20
"""A smaller file can be written twice within one tick of its time stamps, so its digest is not cached."""

_Stamp = tuple[int, int, int, int]


@dataclass(slots=True)
class Reads:
    """The files that were opened, in order, each with its size and times at that moment."""

    opened: dict[str, _Stamp | None] = field(default_factory=dict[str, _Stamp | None])
    written: set[str] = field(default_factory=set[str])
    named: dict[str, _Stamp] = field(default_factory=dict[str, _Stamp])

    def files(self) -> list[str]:
        """Return the absolute paths of the user's files that were only read, or that were missing."""
        unchanged = {path: stamp for path, stamp in self.named.items() if stamp == _stamp(path)}
        return [
            path
            for path, stamp in (unchanged | self.opened).items()
            if (stamp or not os.path.lexists(path)) and path not in self.written and is_input(path)
        ]

    def add_named(self, texts: Iterable[object]) -> None:
        """Count the files that these values name as read, unless they turn out to be written."""
        for text in texts:
            if isinstance(text, str) and "\0" not in text and (stamp := _stamp(text)):
                self.named[os.path.abspath(text)] = stamp

    def has_changed(self, path: str) -> bool:
        """Return whether a file was changed after it was first opened."""
        return path in self.opened and self.opened[path] != _stamp(path)


_current: ContextVar[Reads | None] = ContextVar("reads", default=None)


@contextmanager
def watching_reads() -> Generator[Reads]:
    """Note the files that this thread opens inside the block."""
    _install_hook()
    token = _current.set(reads := Reads())
    try:
        yield reads
    finally:
        _current.reset(token)


def is_unchanged(path: str, digest: str, folder: Path) -> bool:
    """Return whether a file has this digest: where it was, or else below the folder that its project has now."""
    if os.path.exists(path) or not digest:
        return digest_of(path) == digest
    parts = Path(path).parts
    moved = (folder.joinpath(*parts[start:]).absolute() for start in range(1, len(parts)))
    return any(digest_of(str(each)) == digest for each in moved)


def digest_of(path: str) -> str:
    """Return the SHA-256 of a file as it is now, or an empty string if it cannot be read."""
    if (stamp := _stamp(path)) is None:
        return ""
    try:
        return _large_digest(path, stamp) if stamp[0] >= _LARGE_BYTES else _sha256(path)
    except OSError:
        return ""


@lru_cache(maxsize=1024)
def _large_digest(path: str, stamp: _Stamp) -> str:
    return _sha256(path)


def _sha256(path: str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@cache
def _install_hook() -> None:
    sys.addaudithook(_on_audit)


def _on_audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open" or (reads := _current.get()) is None or isinstance(arguments[0], int):
        return
    path = os.path.abspath(os.fsdecode(arguments[0]))
    if path.endswith((".py", ".pyc")):
        if not _is_run_by_path():
            return
        with suppress(ValueError):
            path = source_from_cache(path)
    if arguments[2] & (os.O_WRONLY | os.O_RDWR):
        reads.written.add(path)
    elif path not in reads.opened:
        reads.opened[path] = _stamp(path)


def _is_run_by_path() -> bool:
    """Return whether the file that is being opened was asked for by other code than Libra's or an import."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    while frame is not None and frame.f_code.co_name not in _LOADERS:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in sys.stdlib_module_names or is_users_file(frame.f_globals.get("__file__")):
            return package not in PACKAGES
        frame = frame.f_back
    return False


def _stamp(path: str) -> _Stamp | None:
    """Return None for anything but a regular file."""
    if not os.path.isfile(path):
        return None
    status = os.stat(path)
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino


def is_input(path: str) -> bool:
    """Return whether a file is the user's, and not one of Python, of a package or of the system."""
    file = Path(path)
    is_code = any(part.endswith(_CODE) for part in file.parts)
    is_system = any(map(file.is_relative_to, _NO_INPUTS)) and not file.is_relative_to("/dev/shm")
    is_system = is_system or "zoneinfo" in file.parts  # conda keeps the time zones beside its Python.
    return not is_code and not is_system and is_users_file(path)
