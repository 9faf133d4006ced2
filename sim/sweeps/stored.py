"""Decides whether a sweep can reuse a stored simulation (cell), because rerunning it would give the same result.

The check reads a cell's `manifest.json` and `host.json`. Its other files are hashed only if they were touched
after the cell was written, so checking a large sweep costs little more than listing it.
"""

import json
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path, PurePath
from typing import Any, Final

from libra.migrations.config import config_version
from libra.record.manifest import file_sha256
from libra.record.schema import SCHEMA_VERSION
from libra.record.versions import stored_version
from libra.usercode.reads import digest_of

OTHER_JOB: Final = "an input or the order of the axes has changed"
_RECORD_FILES: Final = ("manifest.json", "host.json", "summary.json")


def readable_object(file: Path, newest: int) -> dict[str, Any] | None:
    """Return the object in a JSON file, or None if the file is missing or damaged.

    Raises:
        UserError: If its format version is above `newest`, or its config's is too new.
    """
    try:
        content = {**json.loads(file.read_bytes())}
    except (OSError, TypeError, ValueError):
        return None
    stored_version(content, file, newest=newest)
    config_version(content, file)
    return content


def records_in(folder: Path) -> list[Path]:
    """Return the subfolders that contain a simulation's record, even an incomplete one."""
    cells = sorted(folder.glob("[!.]*"))
    return [cell for cell in cells if any((cell / name).exists() for name in _RECORD_FILES)]


@dataclass(frozen=True, slots=True)
class CellCheck:
    """Checks whether a sweep's stored simulations match the current inputs, hashing each input file once.

    Attributes:
        moved: For each input folder that was moved or copied, a map from its current path to its original path.
    """

    moved: Mapping[PurePath, PurePath]
    _digest: Callable[[str], str] = field(default_factory=lambda: cache(digest_of))

    def problem(self, cell: Path, stamp: str | None, *, allows_untracked: bool = False) -> str:
        """Return why the stored simulation in the folder `cell` cannot be reused, or "" if it can.

        Args:
            stamp: The expected hash of its inputs and code, or None if it is not in the sweep's grid.
            allows_untracked: Whether to accept a cell whose inputs are not all known.

        Raises:
            UserError: If a newer Libra wrote the cell.
        """
        manifest = readable_object(cell / "manifest.json", SCHEMA_VERSION)
        if manifest is None:
            return f"{cell / 'manifest.json'} is damaged"
        try:
            if stamp is None or manifest["cell"]["stamp"] != stamp:
                return OTHER_JOB
        except (KeyError, TypeError):
            return OTHER_JOB
        try:
            host = json.loads((cell / "host.json").read_bytes())
            if name := next(_damaged_files(cell, host["contents"]), ""):
                return f"{cell / name} is damaged"
            if host["untracked"] and not allows_untracked:
                return f"Libra cannot know all inputs of a policy ({host['untracked']})"
            return next((f"{path} has changed" for path in self._changed_inputs(host)), "")
        except (OSError, AttributeError, KeyError, TypeError, ValueError):
            return f"{cell / 'host.json'} is damaged"

    def _changed_inputs(self, host: Mapping[str, Any]) -> Iterator[str]:
        """Yield the files that a stored simulation read, and whose content has since changed.

        A scheduling policy may use paths relative to the working folder or to its source file. If either moved, the
        file must match at the new path, and also at the old path if it still exists there.
        """
        moves = {(first, now) for now, first in self.moved.items()}
        if host["files"]:
            moves.add((PurePath(host["working_folder"]), PurePath(os.getcwd())))
        moves = {(first, now) for first, now in moves if first != now}
        for path, digest in host["files"].items():
            file = PurePath(path)
            places = [
                str(now / file.relative_to(first)) for first, now in moves if file.is_relative_to(first)
            ]
            if not places or os.path.exists(path):
                places.append(path)
            yield from (each for each in places if self._digest(each) != digest)


def _damaged_files(cell: Path, contents: Mapping[str, tuple[int, str]]) -> Iterator[str]:
    """Yield the names of a cell's files that lack the size and SHA-256 given in `contents`."""
    listed_ns = os.stat(f"{cell}/host.json").st_ctime_ns
    for name, (size, digest) in contents.items():
        try:
            found = os.stat(f"{cell}/{name}")
            is_touched = found.st_ctime_ns > listed_ns
            if found.st_size != size or (is_touched and file_sha256(cell / name) != digest):
                yield name
        except OSError:
            yield name
