"""Running a grid: processes, progress, resume, shards, failures.

A cell is finished when its run directory has its final name, which it gets in one rename, so a sweep may be
killed at any moment and started again: finished cells are skipped, half-written ones were never there. A
cell that fails leaves one line in `failed/` and the others go on; it is tried again at the next start. Several
processes may work in one folder, on shards or on the same cells: each cell is made by one of them, and who finds
nothing left to do waits for the others' cells.
"""

import json
import os
import sys
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from concurrent.futures import as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

from libra.config.document import Document
from libra.config.policies._snapshots import check_can_travel
from libra.core._parts import ANOTHER_OUT
from libra.core.errors import PolicyError, UserError
from libra.core.invariants import InvariantViolation
from libra.policies.guard import breach
from libra.record.manifest import HostInfo
from libra.record.writer import Level
from libra.system import atomic
from libra.system._usercode.reads import watching_reads
from libra.system.locks import in_use
from sim.runner.locks import BusyError, wait_for_writer
from sim.runner.provenance import Provenance
from sim.runner.simulation import simulate
from sim.sweeps._carrying import snapshots_of, with_snapshots
from sim.sweeps._identity import (
    STAMPS,
    Identity,
    arm_name,
    check_same,
    description,
    further_files,
    own_settings,
    read_description,
)
from sim.sweeps._identity import without_site as without_site  # released under this module
from sim.sweeps._isolation import isolated
from sim.sweeps._workers.processes import worker_pool
from sim.sweeps.config import CELLS as CELLS
from sim.sweeps.config import SWEEP_FILE as SWEEP_FILE
from sim.sweeps.grid import Cell, Grid

FAILED = "failed"
_PRELOADING = "sim.sweeps._workers.preloading"


@dataclass(frozen=True, slots=True)
class CellResult:
    """How a cell ended: `error` is empty for success. by_others: another process made it; is_busy: makes it now."""

    name: str
    error: str = ""
    by_others: bool = False
    is_busy: bool = False


@dataclass(frozen=True, slots=True)
class SweepOutcome:
    """Counts of a sweep's run: cells in this shard, skipped because finished (some by others meanwhile), done now,
    failed."""

    num_cells: int
    num_skipped: int
    num_done: int
    num_failed: int


@dataclass(frozen=True, slots=True)
class Output:
    """Where and how the cells of a sweep are recorded.

    directory: the sweep's own. files: the SHA-256 by path of the files that it began with. stamps: what each arm's
    cells are marked with, in a sweep that may grow. full_cells: the names of the cells that keep all their tables,
    whatever `level` says.
    """

    directory: Path
    level: Level
    provenance: Provenance
    files: Mapping[str, str] = field(default_factory=dict)
    stamps: Mapping[str, str] = field(default_factory=dict)
    full_cells: frozenset[str] = frozenset()


class Backend(Protocol):
    """Where cells run: in local processes, in a Slurm job array, on Ray."""

    def map(self, output: Output, cells: Sequence[Cell]) -> Generator[CellResult, None, None]:
        """One result of `run_cell` for each cell, as they end. Closed or interrupted, it stops what still runs.

        Raises UserError where the backend itself fails.
        """
        ...


@dataclass(frozen=True, slots=True)
class LocalProcesses:
    """The `Backend` of this machine; with one job, of this process."""

    jobs: int

    def map(self, output: Output, cells: Sequence[Cell]) -> Generator[CellResult, None, None]:
        """See `Backend`."""
        cells = with_snapshots(cells)
        if self.jobs == 1 or len(cells) < 2:
            for cell in cells:
                yield run_cell(output, cell)
            return
        in_script = [each for each in snapshots_of(cells) if not each.can_travel]
        if in_script and not hasattr(sys.modules["__main__"], "__file__"):
            check_can_travel(in_script[0], "use jobs=1")
        with worker_pool(min(self.jobs, len(cells)), _PRELOADING, import_main=bool(in_script)) as pool:
            futures = [pool.submit(run_cell, output, cell) for cell in cells]
            for future in as_completed(futures):
                try:
                    yield future.result()
                except BrokenProcessPool as error:
                    raise UserError(
                        "a worker process died (out of memory, or killed); finished cells are kept, start again"
                    ) from error


def prepare(
    directory: Path,
    grid: Grid,
    document: Document,
    code_hash: str,
    *,
    trace_hash: str = "",
    level: Level = "full",
    allow_code_change: bool = False,
    beside_others: bool = False,
    identity: Identity | None = None,
    stamps: Mapping[str, str] | None = None,
) -> str:
    """Make the sweep's directory, or check that an existing one belongs to this sweep. Raises UserError.

    code_hash, trace_hash: of what the cells are made from, see `sim.sweeps.grid`. level: of their record.
    allow_code_change: resume a sweep that other code began. Returns a warning about that, or an empty string.
    beside_others: begin in a directory that holds other files. identity, stamps: see `sim.sweeps._identity`.
    """
    described = description(grid, document, code_hash, trace_hash, level, identity or Identity())
    if stamps:
        described[STAMPS] = dict(stamps)
    file = directory / SWEEP_FILE
    if file.exists():
        return check_same(file, described, grid, allow_code_change)
    is_taken = directory.exists() and (not directory.is_dir() or any(map(_is_foreign, directory.iterdir())))
    if is_taken and not beside_others:
        raise UserError("is not empty and holds no sweep", place=directory, fix=ANOTHER_OUT)
    try:
        (directory / CELLS).mkdir(parents=True, exist_ok=True)
        part = directory / f".{SWEEP_FILE}.{os.getpid()}.part"
        part.write_text(json.dumps(described, indent=2) + "\n", encoding="utf-8")
        _publish(part, file)
    except OSError as error:
        raise UserError(f"cannot be written ({error.strerror})", place=directory, fix=ANOTHER_OUT) from error
    # Of two that begin in one folder at a time, the second joins or is refused.
    return check_same(file, described, grid, allow_code_change)


def run_cells(
    output: Output, cells: Sequence[Cell], backend: Backend, on_result: Callable[[CellResult], None]
) -> SweepOutcome:
    """Run those cells that are not finished; `on_result` hears of each as it ends.

    KeyboardInterrupt passes through after the workers have stopped; finished cells stay.
    """
    directory = output.directory
    mine = {cell.name: cell for cell in cells}
    todo = [cell for cell in mine.values() if not is_finished(directory, cell.name)]
    failed = done = 0
    with in_use(directory / SWEEP_FILE):
        while todo:
            busy: list[Cell] = []
            with closing(backend.map(output, todo)) as results:
                for result in results:
                    if result.is_busy:
                        busy.append(mine[result.name])
                        continue
                    if result.error:
                        failed += 1
                        _note_failure(directory, result, mine[result.name])
                    elif not result.by_others:
                        done += 1
                    on_result(result)
            for cell in busy:
                wait_for_writer(directory / CELLS / cell.name)
            todo = busy
    _forget_failures(directory, mine.values())
    return SweepOutcome(len(mine), len(mine) - done - failed, done, failed)


def run_cell(output: Output, cell: Cell) -> CellResult:
    """One cell, in this process. A mistake in its experiment or a defect of its policy is its result."""
    try:
        _simulate_cell(output, cell)
    except BusyError:
        return CellResult(cell.name, is_busy=True)
    except UserError as error:
        if is_finished(output.directory, cell.name):  # finished by another process since this one looked
            return CellResult(cell.name, by_others=True)
        return CellResult(cell.name, str(error))
    except PolicyError as error:
        return CellResult(cell.name, str(error))
    except InvariantViolation as error:
        return CellResult(cell.name, breach(error))
    except OSError as error:
        return CellResult(cell.name, f"cannot write the run ({error.strerror}: {error.filename})")
    except Exception as error:  # the other cells go on
        return CellResult(cell.name, f"{type(error).__name__}: {error}")
    return CellResult(cell.name)


def _simulate_cell(output: Output, cell: Cell) -> None:
    final = output.directory / CELLS / cell.name
    place: dict[str, Any] = {"point": dict(cell.point), "seed": cell.seed}
    if output.stamps:
        place["stamp"] = output.stamps[arm_name(cell)]
    with watching_reads() as reads, isolated(cell) as own:
        reads.add_named(own_settings(own.resolved))

        def host() -> HostInfo:  # It is asked before the cell gets its name, so an error leaves no cell.
            files = further_files(own.resolved, reads, output.files, output.directory)
            if output.stamps:
                _check_still_wanted(output, cell)
            return HostInfo(files=files, warnings=own.warnings())

        simulate(
            own.resolved,
            final,
            level="full" if cell.name in output.full_cells else output.level,
            provenance=replace(output.provenance, cell=place),
            host=host,
            keep_stalled=False,
            max_twins=1,  # the net gain alone
            overwrite=final.is_dir() and not is_finished(output.directory, cell.name),
        )


def _check_still_wanted(output: Output, cell: Cell) -> None:
    """Where locks do not work, or a worker outlives its sweep, another sweep may have taken the folder."""
    described, arm = read_description(output.directory / SWEEP_FILE), arm_name(cell)
    if described.get(STAMPS, {}).get(arm) != output.stamps[arm]:
        raise UserError(f"{output.directory}: another sweep has taken this folder; start this one again")


def is_finished(directory: Path, name: str) -> bool:
    """Whether the named cell has a record. After `--fresh`, its folder may hold only files of the user's."""
    return (directory / CELLS / name / "manifest.json").exists()


def stored_results(directory: Path, names: Iterable[str]) -> list[CellResult]:
    """The results of those of the named cells that have finished or failed, as the sweep's directory has them."""
    finished = set(os.listdir(directory / CELLS))
    failed = {path.stem: path for path in (directory / FAILED).glob("*.json")}
    results: list[CellResult] = []
    for name in names:
        if name in finished and is_finished(directory, name):
            results.append(CellResult(name))
        elif name in failed:
            with suppress(FileNotFoundError):  # another process tries it again
                results.append(CellResult(name, json.loads(failed[name].read_bytes())["error"]))
    return results


def forget_failure(directory: Path, cell: Cell) -> None:
    """Remove the note that the cell has failed, if there is one."""
    (directory / FAILED / f"{cell.name}.json").unlink(missing_ok=True)


def _note_failure(directory: Path, result: CellResult, cell: Cell) -> None:
    folder = directory / FAILED
    row = {"point": dict(cell.point), "seed": cell.seed, "error": result.error}
    part = folder / f".{result.name}.{os.getpid()}.part"
    with suppress(OSError):  # on a full disk the note is lost, which `on_result` tells; the other cells go on
        folder.mkdir(exist_ok=True)
        atomic.write_file(folder / f"{result.name}.json", json.dumps(row, indent=2) + "\n", partial=part)


def _forget_failures(directory: Path, cells: Iterable[Cell]) -> None:
    """Remove the notes of cells that have finished since, also of those that a killed or another process finished."""
    for cell in cells:
        if is_finished(directory, cell.name):
            forget_failure(directory, cell)


def _is_foreign(path: Path) -> bool:
    """Whether a file is none of those that a sweep puts into its folder before `sweep.json`."""
    # NFS keeps a lock file that was removed while another process has it open, as `.nfsXXXX`.
    return path.name != CELLS and not path.name.startswith((f".{SWEEP_FILE}.", ".nfs"))


def _publish(part: Path, file: Path) -> None:
    """Give a file its final name unless there is one of that name: the first of two wins."""
    try:
        os.link(part, file)
    except FileExistsError:
        pass
    except OSError:  # no hard links here: the last wins
        part.rename(file)
        return
    part.unlink()
