"""Write-then-rename for files and folders, so that a reader never finds a half-written one under its final name."""

import os
import shutil
from contextlib import suppress
from pathlib import Path


def partial_path(final: Path) -> Path:
    """Return the hidden sibling in which `final` is written."""
    return final.with_name(f".{final.name}.partial")


def write_file(path: Path, content: str | bytes, *, partial: Path | None = None, sync: bool = False) -> None:
    """Replace the content of `path` in one step. Raises OSError and then leaves no temporary file.

    `partial` names the temporary file; processes that may write at the same time each need their own. With `sync`
    the new content also survives a crash of the machine.
    """
    partial = partial or partial_path(path)
    try:
        if isinstance(content, str):
            partial.write_text(content, encoding="utf-8")
        else:
            partial.write_bytes(content)
        if sync:
            _sync(partial)
        partial.replace(path)
    except OSError:
        with suppress(OSError):
            partial.unlink()
        raise
    if sync:
        _sync(path.parent)


def begin_folder(final: Path) -> Path:
    """Create and return the empty temporary folder of `final`, removing what an interrupted writer left there."""
    partial = partial_path(final)
    if partial.exists():
        shutil.rmtree(partial)
    partial.mkdir(parents=True)
    return partial


def commit_folder(final: Path, *, overwrite: bool) -> None:
    """Give the folder of `begin_folder` its final name."""
    if overwrite and final.exists():
        shutil.rmtree(final)
    partial_path(final).rename(final)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
