"""Atomic write-then-rename for files and folders, so that readers never see partial content."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

from libra.system.secrets import holds_secret


def partial_path(final: Path) -> Path:
    """Return the hidden temporary path that is written first and then renamed to `final`."""
    return final.with_name(f".{final.name}.partial")


def write_file(
    path: Path,
    content: str | bytes,
    *,
    partial: Path | None = None,
    sync: bool = False,
    private: bool = False,
) -> None:
    """Write a file atomically. On `OSError`, delete the temporary file and re-raise.

    A file that holds a secret can be read only by its owner.

    Args:
        partial: The temporary file. Concurrent writers each need their own.
        sync: Whether to fsync, so that the new content survives a machine crash.
        private: Whether to treat the content as a secret, whatever it looks like.
    """
    partial = partial or partial_path(path)
    try:
        if private or holds_secret(content.encode() if isinstance(content, str) else content):
            partial.unlink(missing_ok=True)  # A leftover would keep its mode.
            partial.touch(mode=0o600)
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
    """Create and return an empty staging folder for `final`, deleting leftovers of an interrupted write."""
    partial = partial_path(final)
    if partial.exists():
        shutil.rmtree(partial)
    partial.mkdir(parents=True)
    return partial


def commit_folder(final: Path, *, overwrite: bool) -> None:
    """Rename the staging folder created by `begin_folder` to `final`."""
    if overwrite and final.exists():
        shutil.rmtree(final)
    partial_path(final).rename(final)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
