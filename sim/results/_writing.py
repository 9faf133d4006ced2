"""Atomic writing of the output files of CLI commands."""

from pathlib import Path

from libra.core.errors import UserError
from libra.system import atomic


def check_writable(path: Path) -> None:
    """Raise `UserError` if `path` is empty, is a directory or has no parent directory.

    Call this before a computation, to fail early if `write_whole` would be certain to fail.
    """
    if not path.name:
        raise UserError("an empty file name; name the file to write")
    if path.is_dir() or not path.parent.is_dir():
        what = "it is a folder" if path.is_dir() else "there is no such folder"
        raise UserError(f"{path}: cannot be written ({what}); name a file in a folder that is there")


def write_whole(path: Path, content: str | bytes) -> None:
    """Write a file atomically through a temporary file and a rename, raising `UserError` on failure."""
    check_writable(path)
    try:
        atomic.write_file(path, content)
    except OSError as error:
        raise UserError(f"{path}: cannot be written ({error.strerror}); check the folder") from None
