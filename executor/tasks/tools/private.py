"""The files and folders that sandboxed model code must never see, even inside a mounted folder.

Whatever loads a job or its data calls `hide`. The list is process-wide, so it also applies to the sandboxes of
held-out tasks, of a fleet's other pipelines and of users' own environments.
"""

import os
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Final

DATA: Final = "the job's data"
REPOSITORY: Final = "a task's repository"
RUN_FOLDER: Final = "the run's folder"
_MAX_PRIVATE_ENTRIES: Final = 16
"""A folder with private paths under more entries than this is hidden whole, because each one costs a mount."""

_PRIVATE: Final[dict[str, str]] = {
    str(Path(__file__).resolve().parents[1]): "the solutions of Libra's generated tasks"
}


def hide(what: str, paths: Iterable[str | Path]) -> None:
    """Hide `paths`, which need not exist yet, from this process's sandboxes. `what` describes them in errors."""
    hide_all({os.path.realpath(path): what for path in paths})


def hide_all(private: Mapping[str, str]) -> None:
    """Hide paths from sandboxes, given a description by real path, such as another process's `private_paths`."""
    if new := {path: what for path, what in private.items() if path not in _PRIVATE}:
        _PRIVATE.update(new)
        _registered_in.cache_clear()


def private_paths() -> Mapping[str, str]:
    """Return all paths that are hidden from sandboxes, as a mapping from real path to description."""
    return _PRIVATE


def private_in(folder: str) -> dict[str, str]:
    """Return the paths to hide, with descriptions, if a sandbox mounts the real path `folder`. May include it."""
    temporary = os.path.realpath(tempfile.gettempdir())
    workspaces = {temporary: "other episodes' folders (TMPDIR)"} if is_within(temporary, folder) else {}
    return workspaces | _registered_in(folder)


@lru_cache(maxsize=256)
def _registered_in(folder: str) -> dict[str, str]:
    found = {
        path: what for path, what in _PRIVATE.items() if path.startswith(folder) and is_within(path, folder)
    }
    entries: defaultdict[str, set[str]] = defaultdict(set)
    for path in found:
        for entry in _steps_up(path, folder):
            entries[os.path.dirname(entry)].add(entry)
    found |= {parent: DATA for parent, names in entries.items() if len(names) > _MAX_PRIVATE_ENTRIES}
    return {
        path: what
        for path, what in found.items()
        if not any(os.path.dirname(step) in found for step in _steps_up(path, folder))
    }


def _steps_up(path: str, folder: str) -> Iterator[str]:
    """Yield `path` and each of its parent folders, stopping before `folder`, which must contain `path`."""
    while path != folder:
        yield path
        path = os.path.dirname(path)


def is_within(path: str, folder: str) -> bool:
    """Return whether the normalized `path` is `folder` or lies inside it."""
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")
