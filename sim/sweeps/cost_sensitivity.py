"""Tests a sweep's sensitivity to cost model errors by raising each uncertain cost and rerunning.

In `moved_costs.json`, `cells` has the rerun timings of the current sweep. `reruns` caches all timings by a hash of
the simulation's inputs, so that an edited sweep repeats only the missing reruns.
"""

import json
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from math import isfinite
from pathlib import Path
from typing import Any, Final, NamedTuple

from libra.config.document import apply_overrides
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.job.findings.margins import UncertainCost, is_timed, moves_of, notable_in_any
from libra.job.resolved import hash_tree
from libra.record.directory import read_json
from libra.record.reader import Run
from libra.record.versions import VERSION_KEY, stored_version
from libra.system import atomic
from sim.runner.endings import cells_cut_off
from sim.sweeps.config import CELLS, MOVED_COSTS_FILE, MOVED_COSTS_VERSION
from sim.sweeps.execute import Backend, Output
from sim.sweeps.grid import Cell

_CHEAP_TURNS: Final = 200_000
"""The most simulated turns for which a sensitivity analysis counts as cheap (about ten CPU seconds)."""
_RUN_OVERHEAD_TURNS: Final = 2_000
"""The overhead of setting up and summarizing one simulation, expressed in turns."""
_SHOWN: Final = "cells"
_CACHED: Final = "reruns"


class Moved(NamedTuple):
    """One uncertain part of the cost model, and a simulation's timing metrics with that cost raised."""

    cost: UncertainCost
    metrics: Mapping[str, float]


class _Task(NamedTuple):
    key: str
    cache_key: str
    cost: UncertainCost
    cell: Cell
    num_turns: float


def key_of(run: Run) -> str:
    """Return the key under which a run's sensitivity results are stored: a hash of its config, code and makespan.

    The makespan distinguishes runs of the same config on different workload data.
    """
    manifest = run.manifest
    return hash_tree([manifest.get("config_sha256"), manifest.get("code_hash"), run.summary["makespan_s"]])[
        :16
    ]


def _cache_key(run: Run) -> str:
    """Return a hash of all inputs of a run, or "" if they are not all known."""
    if run.host["untracked"]:
        return ""
    return hash_tree([key_of(run), run.manifest["cell"]["stamp"], list(run.host["files"].values())])[:16]


def read_moved(directory: Path) -> dict[str, list[Moved]]:
    """Load a sweep's cost-sensitivity results, keyed by `key_of` of the original run.

    Raises `UserError` if the file is corrupt.
    """
    return _read(directory)[_SHOWN]


def hide_ranges(directory: Path) -> None:
    """Clear the sensitivity results that a sweep displays, after its simulations changed. The cache is kept."""
    if (stored := _read(directory))[_SHOWN]:
        _write(directory, stored | {_SHOWN: {}})


def _read(directory: Path) -> dict[str, dict[str, list[Moved]]]:
    file = directory / MOVED_COSTS_FILE
    if not file.exists():
        return {_SHOWN: {}, _CACHED: {}}
    fix = "run the sweep again"
    try:
        content = read_json(file)
    except UserError as error:
        raise UserError("is damaged", place=file, fix=fix) from error
    stored_version(content, file, newest=MOVED_COSTS_VERSION)
    try:
        parts = {_SHOWN: content[_SHOWN], _CACHED: content.get(_CACHED, {})}
        return {
            name: {key: list(map(_parse_row, rows)) for key, rows in part.items()}
            for name, part in parts.items()
        }
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise UserError("is damaged", place=file, fix=fix) from error


def _parse_row(row: Mapping[str, Any]) -> Moved:
    return Moved(UncertainCost(**row["cost"]), {name: float(value) for name, value in row["metrics"].items()})


def move_costs(output: Output, cells: Sequence[Cell], backend: Backend, *, only_if_cheap: bool) -> None:
    """Rerun finished simulations with each uncertain modelled cost raised, and cache only the timings.

    Cached reruns are skipped. With `only_if_cheap`, nothing is done if all reruns, cached or not, would exceed about
    ten CPU seconds.
    """
    tasks = _tasks(output.directory, cells)
    num_turns = sum(task.num_turns + _RUN_OVERHEAD_TURNS for task in tasks)
    if not tasks or (only_if_cheap and num_turns > _CHEAP_TURNS):
        return
    stored = _read(output.directory)
    cached = {key: list(rows) for key, rows in stored[_CACHED].items()}
    known = {(key, each.cost): each for key, rows in cached.items() for each in rows}
    new = _rerun(output, [task for task in tasks if (task.cache_key, task.cost) not in known], backend)
    shown: dict[str, list[Moved]] = {}
    incomplete = set[str]()
    for task in tasks:
        if moved := new.get(task.cell.name) or known.get((task.cache_key, task.cost)):
            shown.setdefault(task.key, []).append(moved)
            if task.cache_key and task.cell.name in new:
                cached.setdefault(task.cache_key, []).append(moved)
        else:
            incomplete.add(task.key)
    updated = {_SHOWN: {key: rows for key, rows in shown.items() if key not in incomplete}, _CACHED: cached}
    if updated != stored:
        _write(output.directory, updated)


def _rerun(output: Output, tasks: Sequence[_Task], backend: Backend) -> dict[str, Moved]:
    """Run the raised-cost simulations, and return the timings of those that finish, by simulation name."""
    found: dict[str, Moved] = {}
    with tempfile.TemporaryDirectory(prefix="libra-costs-") as temporary:
        folder = Path(temporary)
        (folder / CELLS).mkdir()
        scratch = replace(output, directory=folder, level="summary", stamps={})
        errors = {each.name: each.error for each in backend.map(scratch, [task.cell for task in tasks])}
        for task in tasks:
            place = folder / CELLS / task.cell.name
            if errors[task.cell.name] or cells_cut_off([place]):
                reason = errors[task.cell.name] or "it was cut off at sim.max_sim_s"
                text = f"no range, since a run with {task.cost.name} raised failed: {reason}"
                say([Finding.warning("no_range", text)])
            else:
                found[task.cell.name] = Moved(task.cost, _times_of(Run.open(place)))
    return found


def _tasks(directory: Path, cells: Sequence[Cell]) -> list[_Task]:
    runs = [Run.open(directory / CELLS / cell.name) for cell in cells]
    experiments = [cell.resolve().experiment for cell in cells]
    notable = notable_in_any(zip(experiments, (run.summary for run in runs), strict=True))
    tasks: dict[tuple[str, UncertainCost], _Task] = {}
    for cell, experiment, run in zip(cells, experiments, runs, strict=True):
        key = key_of(run)
        for cost, settings in moves_of(experiment, notable):
            if (key, cost) not in tasks:
                document = cell.document.copy()
                apply_overrides(document, settings, "the range across the costs")
                moved = replace(cell, name=str(len(tasks)), document=document)
                tasks[key, cost] = _Task(key, _cache_key(run), cost, moved, run.summary["num_turns"])
    return list(tasks.values())


def _times_of(run: Run) -> dict[str, float]:
    return {name: value for name, value in run.summary.items() if is_timed(name) and isfinite(value)}


def _write(directory: Path, stored: Mapping[str, Mapping[str, Sequence[Moved]]]) -> None:
    content: dict[str, Any] = {VERSION_KEY: MOVED_COSTS_VERSION}
    for name, part in stored.items():
        content[name] = {
            key: [{"cost": asdict(each.cost), "metrics": each.metrics} for each in rows]
            for key, rows in part.items()
        }
    atomic.write_file(directory / MOVED_COSTS_FILE, json.dumps(content) + "\n")
