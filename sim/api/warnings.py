"""Warnings that tell users of the Python API when a result could be misleading."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from libra.core.errors import ResultWarning
from libra.core.events import RunStarted
from libra.results.run import RecordedRun
from sim.runner.endings import cells_cut_off, cut_off_message

if TYPE_CHECKING:  # A single run does not import the sweeps.
    from sim.results import RunResult, SweepResult
    from sim.sweeps.execute import CellResult


def warn_of_run(result: RunResult) -> None:
    """Emit a run's warnings, attributed to the user code that called the API."""
    _warn([result], [], result.warnings)


def warn_of_sweep(result: SweepResult, failed: Sequence[CellResult]) -> None:
    """Emit a sweep's warnings, including those about simulations that failed or hit the time limit.

    They are attributed to the user code that called the API.
    """
    runs, num_cells = result.runs({}), len(result.frame)
    folders = [each.directory for each in runs]
    problems = [cut_off_message(cut_off, num_cells)] if (cut_off := cells_cut_off(folders)) else []
    if failed:
        problems.append(
            f"{len(failed)} of {num_cells} cells failed; the first: {failed[0].name}: {failed[0].error}"
        )
    _warn(runs, problems, result.warnings)


def warn_if_resumed(name: str, result: RecordedRun) -> None:
    """Warn if a real run was resumed from a checkpoint, because its metrics then omit earlier steps.

    The warning is attributed to the user code that called the API.
    """
    if result.manifest.get("world") != "executor" or not result.is_full:
        return
    first = next(result.record.steps(), None)
    if first is not None and isinstance(first.event, RunStarted) and first.event.version:
        warnings.warn(
            f"{name} was resumed, so its metrics cover only the steps after step {first.event.version}; compare "
            "rates, not totals",
            ResultWarning,
            stacklevel=3,
        )


def _warn(runs: Sequence[RunResult], problems: Iterable[str], of_result: Iterable[str]) -> None:
    for note in dict.fromkeys(note for each in runs for note in each.record.manifest.get("notes", [])):
        if note.startswith("workload: "):
            # A fix follows a semicolon. Unless logging is configured, only such a note goes to stderr.
            logging.getLogger("libra").log(logging.WARNING if ";" in note else logging.INFO, "note: %s", note)
    for line in (*_unapplied_splits(runs), *problems):
        warnings.warn(line, stacklevel=5)
    for line in of_result:
        warnings.warn(line, ResultWarning, stacklevel=5)


def _unapplied_splits(runs: Iterable[RunResult]) -> list[str]:
    reasons: list[str] = []
    for each in runs:
        if each.is_full and "planning" in each.record.policies:
            reasons += each.plans.query("reason == 'chosen'")["declined"].dropna().tolist()
    if not reasons:
        return []
    return [f"{len(reasons)} of the planner's splits were not applied; the last: {reasons[-1]}"]
