"""Tests a sweep's sensitivity to cost model errors by raising each uncertain cost and rerunning.

The resulting timings are cached in the sweep's directory.
"""

import json
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from math import isfinite
from pathlib import Path
from typing import Any, Final, NamedTuple

from libra.config._findings.margins import is_timed
from libra.config._findings.uncertain_costs import UncertainCost, moves_of, notable_in_any
from libra.config.document import apply_overrides
from libra.config.resolve import hash_tree
from libra.core.errors import UserError
from libra.record.directory import read_json
from libra.record.reader import Run
from libra.record.versions import VERSION_KEY, stored_version
from libra.system import atomic
from sim.runner.endings import cells_cut_off
from sim.sweeps.config import CELLS, MOVED_COSTS_FILE
from sim.sweeps.execute import Backend, Output
from sim.sweeps.grid import Cell

_VERSION: Final = 1
_CHEAP_TURNS: Final = 200_000
"""The most simulated turns for which a sensitivity analysis counts as cheap (about ten CPU seconds)."""
_RUN_OVERHEAD_TURNS: Final = 2_000
"""The overhead of setting up and summarizing one simulation, expressed in turns."""
_LEGACY_STEP_COST: Final = "the engines' step"
"""The name of a cost that earlier releases varied. Decoding and prefill costs replace its stored results, so
that its error counts only once.
"""


class Moved(NamedTuple):
    """One uncertain part of the cost model, and a simulation's timing metrics with that cost raised."""

    cost: UncertainCost
    metrics: Mapping[str, float]


class _Task(NamedTuple):
    key: str
    cost: UncertainCost
    cell: Cell
    num_turns: float


def key_of(run: Run) -> str:
    """Return a run's cache key, which changes if the run's config, code or makespan changes.

    The makespan distinguishes runs of the same config on different workload data.
    """
    manifest = run.manifest
    return hash_tree([manifest.get("config_sha256"), manifest.get("code_hash"), run.summary["makespan_s"]])[
        :16
    ]


def read_moved(directory: Path) -> dict[str, list[Moved]]:
    """Load a sweep's cached cost-sensitivity results, keyed by `key_of` of the original run.

    Raises `UserError` if the file is corrupt.
    """
    file = directory / MOVED_COSTS_FILE
    if not file.exists():
        return {}
    fix = "delete it, and run the sweep again"
    try:
        content = read_json(file)
    except UserError as error:
        raise UserError("is damaged", place=file, fix=fix) from error
    stored_version(content, file, newest=_VERSION)
    try:
        return {key: [_parse_row(row) for row in rows] for key, rows in content["cells"].items()}
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise UserError("is damaged", place=file, fix=fix) from error


def _parse_row(row: Mapping[str, Any]) -> Moved:
    return Moved(UncertainCost(**row["cost"]), {name: float(value) for name, value in row["metrics"].items()})


def move_costs(output: Output, cells: Sequence[Cell], backend: Backend, *, only_if_cheap: bool) -> None:
    """Rerun finished simulations with each uncertain modelled cost raised, and cache only the timings.

    Cached reruns are skipped. With `only_if_cheap`, nothing runs if the rest would exceed about ten CPU
    seconds.
    """
    stored = read_moved(output.directory)
    tasks = _tasks(output.directory, cells, stored)
    num_turns = sum(task.num_turns + _RUN_OVERHEAD_TURNS for task in tasks)
    if not tasks or (only_if_cheap and num_turns > _CHEAP_TURNS):
        return
    with tempfile.TemporaryDirectory(prefix="libra-costs-") as temporary:
        folder = Path(temporary)
        (folder / CELLS).mkdir()
        scratch = replace(output, directory=folder, level="summary", stamps={})
        errors = {each.name: each.error for each in backend.map(scratch, [task.cell for task in tasks])}
        incomplete = set[str]()
        for task in tasks:
            place = folder / CELLS / task.cell.name
            if errors[task.cell.name] or cells_cut_off([place]):
                reason = errors[task.cell.name] or "it was cut off at sim.max_sim_s"
                line = f"no range, since a run with {task.cost.name} raised failed: {reason}"
                sys.stderr.write(f"warning: {line}\n")
                incomplete.add(task.key)
            else:
                kept = [
                    each
                    for each in stored.get(task.key, ())
                    if not each.cost.name.startswith(_LEGACY_STEP_COST)
                ]
                stored[task.key] = [*kept, Moved(task.cost, _times_of(Run.open(place)))]
    _write(output.directory, {key: rows for key, rows in stored.items() if key not in incomplete})


def _tasks(directory: Path, cells: Sequence[Cell], stored: Mapping[str, Sequence[Moved]]) -> list[_Task]:
    runs = [Run.open(directory / CELLS / cell.name) for cell in cells]
    experiments = [cell.resolve().experiment for cell in cells]
    notable = notable_in_any(zip(experiments, (run.summary for run in runs), strict=True))
    tasks: list[_Task] = []
    known = {(key, each.cost) for key, rows in stored.items() for each in rows}
    for cell, experiment, run in zip(cells, experiments, runs, strict=True):
        key = key_of(run)
        for cost, settings in moves_of(experiment, notable):
            if (key, cost) in known:
                continue
            known.add((key, cost))
            document = cell.document.copy()
            apply_overrides(document, settings, "the range across the costs")
            moved = replace(cell, name=str(len(tasks)), document=document)
            tasks.append(_Task(key, cost, moved, run.summary["num_turns"]))
    return tasks


def _times_of(run: Run) -> dict[str, float]:
    return {name: value for name, value in run.summary.items() if is_timed(name) and isfinite(value)}


def _write(directory: Path, stored: Mapping[str, Sequence[Moved]]) -> None:
    cells = {
        key: [{"cost": asdict(each.cost), "metrics": each.metrics} for each in rows]
        for key, rows in stored.items()
    }
    atomic.write_file(
        directory / MOVED_COSTS_FILE, json.dumps({VERSION_KEY: _VERSION, "cells": cells}) + "\n"
    )
