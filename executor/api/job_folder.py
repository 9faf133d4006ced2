"""Transactional writing of a job's folder, so that a rejected Python call changes nothing."""

import contextlib
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Self

from executor.storage.run_state import RunState
from libra.core.errors import UserError
from libra.migrations.snapshots import has_bytecode
from libra.system import atomic
from libra.system.attempts import ATTEMPTS, LOCK_FILE
from libra.system.locks import take_lock
from libra.system.outputs import is_unedited, keep_numbered, remember
from libra.usercode.snapshot import LISTING_SUFFIX, SUFFIX

_BACKUP_FOLDER: Final = ".earlier"


class JobFolder:
    """A context manager that stages a job's config and data in a `draft` folder, to be moved to `path`.

    If an exception occurs before the run in `root` has started, the previous files are restored and new
    folders are removed. An OSError is re-raised as UserError.
    """

    def __init__(self, path: Path, root: Path) -> None:
        self.path, self.root = path, root
        self.draft = atomic.partial_path(path)
        self._created = [each for each in (root, path, *path.parents) if not each.exists()]
        self._state = RunState.read(root)
        self._installed: list[str] = []

    def __enter__(self) -> Self:
        try:
            atomic.begin_folder(self.path)
        except OSError as error:
            self.__exit__(type(error), error, None)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and not self._has_begun():
            self.undo()
        self._keep_edits()
        shutil.rmtree(self.draft, ignore_errors=True)
        for folder in self._created:
            with contextlib.suppress(OSError):
                folder.rmdir()
        if isinstance(error, OSError):
            why = error.strerror or error
            raise UserError(f"out: {self.path} cannot be written ({why}); name another folder") from error

    def _keep_edits(self) -> None:
        """Keep a numbered backup of each replaced config file that the user may have edited."""
        for earlier in list((self.draft / _BACKUP_FOLDER).glob("*.yaml")):
            if not is_unedited(earlier) and earlier.read_bytes() != (self.path / earlier.name).read_bytes():
                keep_numbered(earlier, self.path)

    def _has_begun(self) -> bool:
        """Return whether the run has started since this object was created.

        A run continues even if it cannot write its state file, so a new run's record folders count too.
        """
        has_attempts = self.root in self._created and any(self.root.glob(f"{ATTEMPTS}/*"))
        return has_attempts or RunState.read(self.root) != self._state

    def write(self, files: Mapping[str, bytes]) -> None:
        """Write files to the staging folder. Snapshots are owner-only, since they may contain an API key."""
        for name, content in files.items():
            atomic.write_file(self.draft / name, content, private=name.endswith((SUFFIX, LISTING_SUFFIX)))

    def install(self) -> None:
        """Move the staged files into place, backing up any replaced files for `undo`."""
        names = [each.name for each in self.draft.iterdir()]
        self.path.mkdir(exist_ok=True)
        (self.draft / _BACKUP_FOLDER).mkdir()
        for name in names:
            if (self.path / name).exists():
                (self.path / name).rename(self.draft / _BACKUP_FOLDER / name)
            (self.draft / name).rename(self.path / name)
            self._installed.append(name)
            if name.endswith(".yaml"):
                remember(self.path / name)

    def keep_if_new(self) -> None:
        """Move the staged files into place without rollback, unless the job or run folder already existed."""
        if self.path in self._created and self.root in self._created:
            self.install()
            self._installed = []

    def keep_source(self) -> None:
        """Exempt from `undo` each installed snapshot that holds as source what the replaced one held as bytecode.

        A finished run then replays under any Python. The replaced snapshot is kept under a numbered name.
        """
        for earlier in sorted((self.draft / _BACKUP_FOLDER).glob(f"*{SUFFIX}")):
            if has_bytecode(earlier.read_bytes()) and not has_bytecode(
                (self.path / earlier.name).read_bytes()
            ):
                keep_numbered(earlier, self.path, "held bytecode instead of source")
                names = earlier.name, earlier.stem + LISTING_SUFFIX
                self._installed = [name for name in self._installed if name not in names]

    def undo(self) -> None:
        """Roll back `install`, unless another call is using the run folder."""
        # Slurm can reject a job after the run folder has been created.
        if self.root in self._created and self.root.is_dir():
            if (lock := take_lock(self.root / LOCK_FILE)) is None:
                return
            shutil.rmtree(self.root, ignore_errors=True)
            lock.let_go()
        while self._installed:
            name = self._installed.pop()
            (self.path / name).rename(self.draft / name)
        for earlier in list((self.draft / _BACKUP_FOLDER).glob("*")):
            earlier.rename(self.path / earlier.name)
        if self.path in self._created:  # Remove the bytecode cache of the job's functions.
            shutil.rmtree(self.path / "__pycache__", ignore_errors=True)
