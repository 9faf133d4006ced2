"""Updates a sweep's directory, so that it keeps only the results that a fresh sweep would reproduce.

Results that the grid needs, and that pass `sim.sweeps.stored`, stay in `cells/`. The others are archived in
`earlier/`, and restored if a later grid can use them.

Results are archived before `sweep.json` is replaced, and restored afterwards. An interrupted update can thus
leave results missing, but never outdated.
"""

import json
import os
import re
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from libra.config.reading.locating import with_origin
from libra.core.errors import ANOTHER_OUT, UserError
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.job.loading.steps import is_real_job
from libra.job.planned_file import dumped, standing_alone
from libra.job.policies.snapshots import move_to_files, spare_copies
from libra.job.sources.arguments import HEADER, JOBS, cell_file
from libra.record.directory import move, remove, report_files
from libra.record.schema import SCHEMA_VERSION
from libra.system import atomic
from libra.system.locks import is_in_use, wait_until_free
from libra.system.outputs import has_mark, is_unedited, keep_numbered, write_own_file
from sim.sweeps.config import (
    CELLS,
    EARLIER,
    FAILED,
    MOVED_COSTS_FILE,
    MOVED_COSTS_VERSION,
    SWEEP_FILE,
    SWEEP_VERSION,
)
from sim.sweeps.cost_sensitivity import hide_ranges, read_moved
from sim.sweeps.execute import is_finished
from sim.sweeps.grid import Cell
from sim.sweeps.identity import STAMPS, first_difference
from sim.sweeps.removable import is_ours
from sim.sweeps.stored import OTHER_JOB, CellCheck, readable_object, records_in
from sim.sweeps.workers.slurm_array import ARRAYS, check_no_array

_GRID_KEYS: Final = ("name", "axes", "seeds", "baseline", "metric", "experiment_hash", STAMPS)
"""The keys of `sweep.json` whose change makes the report and the stored errors outdated."""
_MAX_NOTES: Final = 3


@dataclass(frozen=True, slots=True)
class Wanted:
    """The state that a sweep's directory must be updated to, including which stored simulations (cells) may stay.

    Attributes:
        described: The content of its `sweep.json`.
        stamp_of: Returns the fingerprint that a cell of this name must have, or None if it is not in the grid.
        settled: The names of the cells that stay even if their inputs are not all known.
    """

    described: Mapping[str, Any]
    stamp_of: Callable[[str], str | None]
    check: CellCheck
    settled: Collection[str]


@dataclass(frozen=True, slots=True)
class _Change:
    """A planned update of a sweep directory.

    Attributes:
        leaving: The cells to archive, each with the reason.
        damaged: The sweep's own files that cannot be read.
    """

    leaving: Mapping[Path, str]
    returning: Sequence[Path]
    damaged: Sequence[Path]


def check_not_newer(directory: Path, *, with_cells: bool) -> None:
    """Raise UserError if a newer Libra wrote the sweep's own files or, with `with_cells`, any of its cells."""
    readable_object(directory / SWEEP_FILE, SWEEP_VERSION)
    readable_object(directory / MOVED_COSTS_FILE, MOVED_COSTS_VERSION)
    for cell in records_in(directory / CELLS) if with_cells else ():
        readable_object(cell / "manifest.json", SCHEMA_VERSION)


def update(directory: Path, wanted: Wanted, *, beside_others: bool) -> Path | None:
    """Create or update a sweep's directory, and return the folder to which cells were archived, if any.

    The caller must hold the lock for writing `sweep.json`. If an update is needed, this waits for any sweep
    running in the directory.

    Args:
        beside_others: Allow starting in a directory that contains other files.

    Raises:
        UserError: If the directory cannot be used.
    """
    file = directory / SWEEP_FILE
    try:
        if not beside_others and _is_foreign(directory):
            raise UserError("is not empty and holds no sweep", place=directory, fix=ANOTHER_OUT)
        if change := _planned_change(directory, wanted):
            check_no_array(directory)
            if file.exists() and is_in_use(file):
                say([Finding.note("waiting", f"waiting for the sweep that is running in {directory}")])
                wait_until_free(file)
                change = _planned_change(directory, wanted)
        return _apply(directory, change, wanted.described) if change else None
    except OSError as error:
        raise UserError(f"cannot be written ({error.strerror})", place=directory, fix=ANOTHER_OUT) from error


def _is_foreign(directory: Path) -> bool:
    """Return whether a directory has files, but neither a sweep's description nor any of its cells."""
    if not directory.is_dir():
        return directory.exists()
    if is_ours(directory / SWEEP_FILE) or any(map(is_ours, (directory / CELLS).glob("[!.]*/manifest.json"))):
        return False
    # NFS renames a deleted lock file to `.nfsXXXX` while another process has it open.
    own = (f".{SWEEP_FILE}.", ".nfs")
    others = (each for each in directory.iterdir() if each.name != CELLS and not each.name.startswith(own))
    return any(others) or any((directory / CELLS).glob("[!.]*"))


def _planned_change(directory: Path, wanted: Wanted) -> _Change | None:
    file = directory / SWEEP_FILE
    found = readable_object(file, SWEEP_VERSION)
    difference = first_difference(found or {}, wanted.described) or OTHER_JOB
    leaving: dict[Path, str] = {}
    for cell in records_in(directory / CELLS):
        stamp, is_settled = wanted.stamp_of(cell.name), cell.name in wanted.settled
        if problem := wanted.check.problem(cell, stamp, allows_untracked=is_settled):
            leaving[cell] = difference if problem == OTHER_JOB else problem
    damaged = [file] if found is None and file.exists() else []
    try:
        read_moved(directory)
    except UserError:
        damaged.append(directory / MOVED_COSTS_FILE)
    returning = _reusable_archived(directory, wanted, leaving)
    is_same_grid = found is not None and all(found.get(key) == wanted.described[key] for key in _GRID_KEYS)
    if is_same_grid and not (leaving or returning or damaged) and (directory / CELLS).is_dir():
        return None
    return _Change(leaving, returning, damaged)


def _reusable_archived(directory: Path, wanted: Wanted, leaving: Collection[Path]) -> list[Path]:
    """Return the archived simulations that are valid for this sweep and can be restored to `cells/`."""
    found: dict[str, Path] = {}
    for cell in sorted((directory / EARLIER).glob("*/*seed=*")):
        place, stamp = directory / CELLS / cell.name, wanted.stamp_of(cell.name)
        is_free = cell.name not in found and (place in leaving or not place.exists())
        if stamp and is_free and not wanted.check.problem(cell, stamp):
            found[cell.name] = cell
    return list(found.values())


def _apply(directory: Path, change: _Change, described: Mapping[str, Any]) -> Path | None:
    moved = {each.name for each in (*change.leaving, *change.returning)}
    outdated = [each for each in job_files(directory) if each.stem in moved]
    outdated += [*report_files(directory), *(directory / FAILED).glob("*seed=*.json")]
    archive = _archive(directory, change, outdated) if change.leaving or change.damaged else None
    keep_edited_jobs(outdated)
    remove([*outdated, *(directory / ARRAYS).glob("*/[0-9]*.cells")], directory)
    hide_ranges(directory)
    (directory / CELLS).mkdir(parents=True, exist_ok=True)
    partial = directory / f".{SWEEP_FILE}.{os.getpid()}.part"
    atomic.write_file(directory / SWEEP_FILE, json.dumps(described, indent=2) + "\n", partial=partial)
    for cell in change.returning:
        cell.rename(directory / CELLS / cell.name)
    return archive


def _archive(directory: Path, change: _Change, outdated: Sequence[Path]) -> Path:
    """Move outdated simulations, and the files that describe them, to a new folder in `earlier/`."""
    numbers = [int(each.name) for each in (directory / EARLIER).glob("*") if each.name.isdecimal()]
    archive = directory / EARLIER / str(max(numbers, default=0) + 1)
    archive.mkdir(parents=True)
    move([*outdated, *change.damaged], directory, archive)
    for file in (directory / SWEEP_FILE, directory / MOVED_COSTS_FILE):
        if file.exists():
            shutil.copy(file, archive)
    for cell in change.leaving:
        cell.rename(archive / cell.name)
    reasons = Counter(change.leaving.values()).most_common()
    notes = [f"{file} is damaged, so it goes to {archive}" for file in change.damaged]
    notes += [f"{reason}, so {count} of the cells go to {archive}" for reason, count in reasons[:_MAX_NOTES]]
    if num_others := sum(count for _, count in reasons[_MAX_NOTES:]):
        notes.append(f"{num_others} more of the cells go there for such reasons")
    say(Finding.note("archived", note) for note in notes)
    return archive


def write_jobs(directory: Path, cells: Sequence[Cell]) -> None:
    """Export each sweep simulation of a training job as a config file that the executor can run.

    A finished simulation's existing file is kept. Raises `UserError` if writing fails.
    """
    try:
        for cell in cells:
            file = cell_file(directory, cell.name)
            if not is_real_job(cell.document) or (file.exists() and is_finished(directory, cell.name)):
                continue
            file.parent.mkdir(exist_ok=True)
            document = standing_alone(cell.document.copy())
            copies: dict[str, str] = {}
            with suppress(UserError):  # The executor will report that the class must be moved to a module.
                saved = move_to_files(document, file.parent, by_hash=True)
                copies, spares = spare_copies(document)
                for name, content in (spares | saved).items():
                    atomic.write_file(
                        file.parent / name, content, partial=file.with_name(f".{os.getpid()}.part")
                    )
            write_own_file(
                file, with_origin(f"{HEADER}: {cell.name}\n{dumped(document)}", file.parent, copies)
            )
    except OSError as error:
        raise UserError(
            f"cannot be written ({error.strerror})", place=directory / JOBS, fix=ANOTHER_OUT
        ) from error


def job_files(directory: Path) -> list[Path]:
    """Return the training configs exported by a sweep, which `--fresh` deletes.

    Saved policy files are excluded, because training runs need them to resume.
    """
    files = (directory / JOBS).glob("*seed=*.yaml")
    return [file for file in files if re.search(r"seed=\d+$", file.stem) and has_mark(file, HEADER.encode())]


def keep_edited_jobs(files: Iterable[Path]) -> None:
    """Preserve each exported config in `files` that the user may have edited, by renaming it with a number."""
    for file in files:
        if file.parent.name == JOBS and file.is_file() and not is_unedited(file):
            keep_numbered(file)
