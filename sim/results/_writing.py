"""Files that a verb writes: whole or not at all."""

from pathlib import Path

from libra.core.errors import UserError
from libra.system import atomic


def check_writable(path: Path) -> None:
    """Raise UserError, before anything is computed, where `write_whole` could not but fail."""
    if not path.name:
        raise UserError("an empty file name; name the file to write")
    if path.is_dir() or not path.parent.is_dir():
        what = "it is a folder" if path.is_dir() else "there is no such folder"
        raise UserError(f"{path}: cannot be written ({what}); name a file in a folder that is there")


def write_whole(path: Path, content: str | bytes) -> None:
    """Write beside, then rename. Raises `UserError`."""
    check_writable(path)
    try:
        atomic.write_file(path, content)
    except OSError as error:
        raise UserError(f"{path}: cannot be written ({error.strerror}); check the folder") from None
