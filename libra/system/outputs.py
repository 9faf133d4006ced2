"""Writes output files without destroying inputs, user edits or files that Libra did not write (foreign files).

Overwriting an input or a foreign file is an error. An earlier output is replaced, or renamed with a number if the
user may have edited it. Cached hashes identify unedited outputs, so losing the cache only keeps more files.
"""

import hashlib
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.system import atomic

PNG_MARK: Final = b"\x89PNG"
_MARK_WITHIN_BYTES: Final = 1 << 20


class Output:
    """An output file of a command. Create this object before the work, so that a bad path fails early.

    Args:
        mark: Bytes that every output of this kind contains. A non-empty file without them is never overwritten.
        inputs: The files that the command reads.

    Raises:
        UserError: If the file cannot be written, is an input, or exists without `mark`.
    """

    def __init__(self, path: Path, mark: bytes, inputs: Iterable[Path | None] = ()) -> None:
        self.path, self._mark, self._inputs = path, mark, list(filter(None, inputs))
        self._check()

    def write(self, content: str | bytes) -> None:
        """Write the file atomically, or raise `UserError`."""
        self._check()
        try:
            write_own_file(self.path.resolve() if self.path.is_symlink() else self.path, content)
        except OSError as error:
            raise UserError(f"{self.path}: cannot be written ({error.strerror}); check the folder") from None

    def _check(self) -> None:
        path = self.path
        if not path.name:
            raise UserError("an empty file name; name the file to write")
        if path.is_dir() or not path.parent.is_dir():
            what = "it is a folder" if path.is_dir() else "there is no such folder"
            raise UserError(f"{path}: cannot be written ({what}); name a file in a folder that is there")
        refuse_inputs([path], self._inputs)
        if not has_mark(path, self._mark):
            raise UserError(
                "exists and was not written by this command",
                place=path,
                fix="move it, or name another output",
            )


def refuse_inputs(outputs: Iterable[Path], inputs: Iterable[Path]) -> None:
    """Raise `UserError` if one of `outputs` is also an input, under any name."""
    read = [each for each in inputs if os.path.exists(each)]
    for path in outputs:
        if os.path.exists(path) and any(map(path.samefile, read)):
            raise UserError(
                "is an input, which the output would replace", place=path, fix="name another output"
            )


def refuse_foreign(files: Mapping[Path, bytes]) -> None:
    """Raise `UserError` if writing `files` would overwrite anything other than Libra's own unedited output.

    This is for datasets, which have no identifying bytes, and whose numbered backups would be trained on.
    """
    for path, content in files.items():
        if path.exists() and not is_unedited(path) and path.read_bytes() != content:
            raise UserError("exists, and is not an unedited output", place=path, fix="name another folder")


def has_mark(path: Path, mark: bytes) -> bool:
    """Return whether `path` is missing, empty, or a regular file with `mark` near its start."""
    if not path.is_file():
        return not path.exists()
    with suppress(OSError), path.open("rb") as file:
        start = file.read(_MARK_WITHIN_BYTES)
        return not start or mark in start
    return False


def is_unedited(path: Path) -> bool:
    """Return whether Libra is known to have written a file of this name and content."""
    with suppress(OSError, RuntimeError):
        return _receipt(path).exists()
    return False


def remember(path: Path) -> None:
    """Store the hash of a file that Libra wrote in the cache, so that later edits can be detected."""
    with suppress(OSError, RuntimeError):
        receipt = _receipt(path)
        receipt.parent.mkdir(parents=True, exist_ok=True)
        receipt.touch()


def _receipt(path: Path) -> Path:
    return cache_folder("outputs") / hashlib.sha256(os.fsencode(path.name) + path.read_bytes()).hexdigest()


def write_own_file(path: Path, content: str | bytes, is_known: Callable[[Path], bool] | None = None) -> None:
    """Write an output file atomically, first renaming the existing file with a number if it may have been edited.

    Args:
        is_known: Tells whether a file is unedited, for a caller that stores its own hashes.

    Raises:
        OSError: If writing fails.
    """
    data = content.encode() if isinstance(content, str) else content
    is_edited = (
        path.is_file() and path.read_bytes() not in (b"", data) and not (is_known or is_unedited)(path)
    )
    draft = path.with_name(f".{threading.get_native_id()}.draft")
    atomic.write_file(draft, data)
    try:
        if is_edited:
            keep_numbered(path)
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
    if is_known is None:
        remember(path)


def keep_numbered(path: Path, folder: Path | None = None, why: str = "may have been edited") -> None:
    """Rename a file to an unused name such as `plan.1.yaml`, moving it to any `folder`, and tell the user why."""
    names = ((folder or path.parent) / f"{path.stem}.{number}{path.suffix}" for number in count(1))
    kept = path.rename(next(name for name in names if not os.path.lexists(name)))
    say([Finding.note("kept_file", f"the earlier {path.name} {why}, and is kept as {kept}")])


def cache_folder(name: str) -> Path:
    """Return the named subfolder of Libra's cache.

    Raises:
        RuntimeError: If no cache location is set and the user has no home directory.
    """
    if own := os.environ.get("LIBRA_CACHE_DIR"):  # noqa: TID251
        return Path(own, name)
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "libra", name)  # noqa: TID251
