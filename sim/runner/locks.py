"""A file lock that allows one writer at a time per run directory (`libra.system.locks`)."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from libra.core.errors import ANOTHER_OUT, UserError
from libra.system.locks import take_lock, wait_until_free


class BusyError(UserError):
    """Another process holds the lock on the run directory."""


def lock_file(directory: Path) -> Path:
    """Return the path of the lock file that guards a run directory."""
    return directory.with_name(f".{directory.name}.lock")


@contextmanager
def only_writer(directory: Path) -> Iterator[None]:
    """Hold the exclusive write lock on a run directory, creating its parent directories.

    Raises:
        UserError: If the lock file cannot be created, or as `BusyError` if another process holds the lock.
    """
    path = lock_file(directory)
    try:
        with suppress(FileExistsError):  # A parent that is a file fails below, with the right error.
            path.parent.mkdir(parents=True, exist_ok=True)
        lock = take_lock(path)
    except OSError as error:
        raise UserError(f"{directory}: cannot be made ({error.strerror}); give a writable place") from error
    if lock is None:
        raise BusyError(
            "another process is making it", place=directory, fix=("wait for it to finish or ", ANOTHER_OUT)
        )
    try:
        yield
    finally:
        with suppress(OSError):
            path.unlink()  # Unlink while holding the lock, so as not to remove another process's.
        lock.let_go()


def wait_for_writer(directory: Path) -> None:
    """Block until no process is writing the run directory."""
    wait_until_free(lock_file(directory))


@contextmanager
def next_writer(path: Path, on_wait: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Wait for the write lock on `path` and hold it. If the lock file cannot be created, proceed unlocked.

    Args:
        on_wait: Called before each wait.
    """
    with ExitStack() as stack:
        while True:
            try:
                stack.enter_context(only_writer(path))
            except BusyError:
                on_wait()
                wait_for_writer(path)
                continue
            except UserError:
                pass  # A finished sweep may be read-only. Any later write reports the error.
            break
        yield
