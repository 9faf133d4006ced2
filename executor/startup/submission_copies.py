"""Copies a job's config files and user code at submission, so that later edits do not affect the job.

The job reads the copies through `libra.usercode.submitted`.
"""

import shutil
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from executor.startup.plan import RunPlan
from libra.config.reading.tree import KeyPath
from libra.system import atomic
from libra.usercode.loading import is_file
from libra.usercode.snapshot import SUFFIX, texts_in
from libra.usercode.sources import files_behind
from libra.usercode.submitted import copy_of, settings_read


def submitted_folder(root: Path) -> Path:
    """Return the folder with the config files and user code copied at the run's latest submission."""
    return root.resolve() / "logs" / "submitted"


def freeze(plans: Sequence[RunPlan], root: Path) -> None:
    """Copy the job's config files and user code into the run folder, replacing earlier copies.

    Raises:
        OSError: If copying fails.
    """
    folder = submitted_folder(root)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    files = {*settings_read, *user_code_files(plans)}
    # A symlink may be read by its own path or by its target's.
    for file in filter(Path.is_file, {*files, *map(Path.resolve, files)}):
        copy = copy_of(file, folder)
        copy.parent.mkdir(parents=True, exist_ok=True)
        atomic.write_file(copy, file.read_bytes(), private=not file.stat().st_mode & stat.S_IROTH)


def user_code_files(plans: Sequence[RunPlan]) -> set[Path]:
    """Return the code files that the configs refer to, and the user modules that they may import."""
    sources: list[str] = []
    for document in (plan.resolved.document for plan in plans):
        for place, source in _sources(document.tree, ()):
            file = (document.folder_of(place) / source).resolve()
            sources.append(str(file) if is_file(source) else source)
            # `executor.train` stores the snapshots of a job's functions next to the files that the config
            # refers to.
            for saved in file.parent.glob(f"*{SUFFIX}") if file.parent.suffix == ".job" else [file]:
                sources += texts_in(saved) if saved.suffix == SUFFIX else ()
    return files_behind(sources)


def _sources(value: Any, place: KeyPath) -> Iterator[tuple[KeyPath, str]]:
    """Yield (key path, file or module) for each config string like `file.py:name` or `module:name`."""
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _sources(item, (*place, key))
    elif isinstance(value, str) and ":" in value and value.rpartition(":")[2].isidentifier():
        yield place, value.rpartition(":")[0]
