"""Temporary working folders, one per episode.

A folder is deleted, whatever its permissions, when its `Workspace` is closed or garbage-collected (a dropped
trajectory never closes it), or at process exit. If the process is killed, a detached cleanup process deletes
the folders. Failing that, a later process that creates folders in the same place deletes them, once they have
been unmodified for a minute.
"""

import contextlib
import os
import shutil
import tempfile
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final

from executor.tasks.tools.reaper import Reaper, removal
from libra.system.locks import in_use, is_in_use

_PREFIX: Final = "libra-episodes-"


_ABANDONED_AFTER_S: Final = 60.0
"""How long an unlocked folder must be unmodified to count as abandoned, because a new one is not yet locked."""


class Workspace:
    """An episode's temporary working folder at `path`, initially empty."""

    def __init__(self, home: "Workspaces", path: Path) -> None:
        self.path = path
        self._home = home  # Keeps the parent folder alive until this one is deleted.
        self._remove = weakref.finalize(self, remove_tree, path)

    def close(self) -> None:
        """Delete the folder and its contents. This is idempotent, and may be slow for a large folder."""
        self._remove()


class Workspaces:
    """Creates episodes' working folders in a private subfolder of `TMPDIR`."""

    def __init__(self) -> None:
        self._root: Path | None = None
        self._let_go: Callable[[], object] | None = None

    def new(self) -> Workspace:
        """Create an empty working folder."""
        if self._root is None:
            self._root = self._make_root()
        return Workspace(self, Path(tempfile.mkdtemp(dir=self._root)))

    def close(self) -> None:
        """Delete all working folders, including those still in use. `new` may be called again afterwards."""
        if self._let_go is not None:
            self._let_go()
        self._root = self._let_go = None

    def _make_root(self) -> Path:
        for left in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
            with contextlib.suppress(OSError):  # Another process is deleting it too, or another user owns it.
                if left.stat().st_mtime < time.time() - _ABANDONED_AFTER_S and not is_in_use(left):
                    remove_tree(left)
        root = Path(tempfile.mkdtemp(prefix=_PREFIX))
        lock = contextlib.ExitStack()
        lock.enter_context(in_use(root))
        reaper = Reaper()
        reaper.add(str(root), removal((), str(root.absolute())))
        lock.callback(reaper.close)
        lock.callback(reaper.discard, str(root))
        lock.callback(remove_tree, root)
        self._let_go = weakref.finalize(self, lock.close)
        return root


def remove_tree(path: Path) -> None:
    """Delete a folder recursively, restoring permissions if necessary. Leave what cannot be deleted."""
    shutil.rmtree(path, ignore_errors=True)
    if path.is_symlink() or not path.exists():
        return
    for folder, below, _ in os.walk(path):
        for place in (Path(folder), *(Path(folder) / name for name in below)):
            if not place.is_symlink():
                with contextlib.suppress(OSError):
                    place.chmod(0o700)
    shutil.rmtree(path, ignore_errors=True)
