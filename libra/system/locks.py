"""Exclusive and shared file locks, used by both the simulator and the executor.

The kernel releases a `flock` however its process exits, so a killed process leaves no stale lock. On file
systems without lock support, locking always succeeds.
"""

import errno
import fcntl
import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_NO_LOCKS: Final = frozenset({errno.ENOLCK, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL})


class HeldLock:
    """An exclusive file lock held by this process, as returned by `take_lock`.

    A fork of the process does not hold it, so a user's process pool cannot keep a dead run's folder locked.
    """

    __slots__ = ("_file",)

    def __init__(self, file: int) -> None:
        self._file: int | None = file
        _held.add(self)

    def let_go(self) -> None:
        """Release the lock. Calling this again has no effect."""
        file, self._file = self._file, None
        if file is not None:
            _held.discard(self)
            os.close(file)


_held: Final[set[HeldLock]] = set()


def _let_go_in_fork() -> None:
    for lock in list(_held):
        lock.let_go()


os.register_at_fork(after_in_child=_let_go_in_fork)


def take_lock(path: Path, mode: int = 0o666) -> HeldLock | None:
    """Lock a file exclusively without blocking, or return None if it is already locked.

    A missing file is created with `mode`. The holder may delete the file before releasing the lock.

    Raises:
        OSError: If the file cannot be opened.
    """
    while True:
        file = os.open(path, os.O_RDWR | os.O_CREAT, mode)
        try:
            if not _flock(file, fcntl.LOCK_EX):
                os.close(file)
                return None
        except OSError:
            os.close(file)
            raise
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(file), path.stat()):
                return HeldLock(file)
        # The previous holder deleted the file between our open and flock, so we locked a stale inode. Retry.
        os.close(file)


def wait_until_free(path: Path) -> None:
    """Block until the file is unlocked. Return immediately if it is missing or locks are unsupported."""
    with suppress(OSError):
        file = os.open(path, os.O_RDWR)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
        finally:
            os.close(file)


@contextmanager
def in_use(path: Path) -> Generator[None, None, None]:
    """Hold a shared lock on a file to mark it as in use, unless the file is already locked exclusively."""
    file = os.open(path, os.O_RDONLY)
    try:
        _flock(file, fcntl.LOCK_SH)
        yield
    finally:
        os.close(file)


def is_in_use(path: Path) -> bool:
    """Return whether any process holds a lock on the file."""
    try:
        file = os.open(path, os.O_RDWR)  # NFS grants an exclusive lock only on a file opened for writing.
    except OSError:  # The path is a folder, or read-only.
        file = os.open(path, os.O_RDONLY)
    try:
        return not _flock(file, fcntl.LOCK_EX)
    except OSError as error:
        if error.errno != errno.EBADF:
            raise
        return not _flock(file, fcntl.LOCK_SH)  # This at least detects exclusive holders.
    finally:
        os.close(file)


def _flock(file: int, how: int) -> bool:
    """Try to lock without blocking, and return False only if a conflicting lock is held."""
    try:
        fcntl.flock(file, how | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise
    return True
