"""Folders in which episodes work: one each, for as long as somebody holds it.

Guarantees that a folder is gone when its `Workspace` is closed, when nobody refers to it any more (a trajectory that
was dropped closes nothing), and when the process ends; and that what a killed process left is removed by its reaper,
or else by the next process that makes folders here. Whatever a program did to permissions in there, it is removed.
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

from executor.tasks.tools._reaper import Reaper, removal
from libra.system.locks import in_use, is_in_use

_PREFIX: Final = "libra-episodes-"


_SWEPT_AFTER_S: Final = 60.0
"""Since its last change: a folder that was just made is not locked yet."""


class Workspace:
    """A folder, empty at first. `path`: where it is."""

    def __init__(self, home: "Workspaces", path: Path) -> None:
        self.path = path
        self._home = home  # whose own folder goes after this one
        self._remove = weakref.finalize(self, remove_tree, path)

    def close(self) -> None:
        """Remove it with all that is in it; harmless a second time. It may take a while where that is much."""
        self._remove()


class Workspaces:
    """Makes folders in one of its own under `parent`, by default that for temporary files (`TMPDIR`)."""

    def __init__(self, parent: Path | None = None) -> None:
        self._parent = parent
        self._root: Path | None = None
        self._let_go: Callable[[], object] | None = None

    def new(self) -> Workspace:
        """An empty folder."""
        if self._root is None:
            self._root = self._make_root(self._parent or Path(tempfile.gettempdir()))
        return Workspace(self, Path(tempfile.mkdtemp(dir=self._root)))

    def close(self) -> None:
        """Remove all of them, also those that somebody still holds; `new` may be called again."""
        if self._let_go is not None:
            self._let_go()
        self._root = self._let_go = None

    def _make_root(self, parent: Path) -> Path:
        for left in parent.glob(f"{_PREFIX}*"):
            with contextlib.suppress(OSError):  # another one removes it too, or it is somebody else's
                if left.stat().st_mtime < time.time() - _SWEPT_AFTER_S and not is_in_use(left):
                    remove_tree(left)
        root = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
        lock = contextlib.ExitStack()
        lock.enter_context(in_use(root))
        reaper = Reaper()
        reaper.add(str(root), removal((), str(root.absolute())))
        lock.callback(reaper.close)
        lock.callback(reaper.discard, str(root))
        self._let_go = weakref.finalize(self, _let_go, root, lock)
        return root


def _let_go(root: Path, lock: contextlib.ExitStack) -> None:
    remove_tree(root)
    lock.close()


def remove_tree(path: Path) -> None:
    """Remove a folder, also where a program has taken away its own permissions. What cannot be removed is left."""
    shutil.rmtree(path, ignore_errors=True)
    if not path.exists():
        return
    for folder, below, _ in os.walk(path):
        for place in (Path(folder), *(Path(folder) / name for name in below)):
            if not place.is_symlink():
                with contextlib.suppress(OSError):
                    place.chmod(0o700)
    shutil.rmtree(path, ignore_errors=True)
