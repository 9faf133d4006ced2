"""Builds a sweep's comparison table and its footnotes as text."""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Final, Protocol

import numpy as np

from libra.record.frames import Frame
from libra.record.summary.metrics import METRICS
from sim.results.data.sweep_files import CellKey, FailedCell, SweepFile, points_in_order
from sim.results.labels import HEADLINE, difference, interval, label, number
from sim.results.stats import DECIDED, MIN_BOOTSTRAP_PAIRS, PairedDifference, mean_interval

_MAX_CAUSES: Final = 3


class Sweep(Protocol):
    """The subset of `sim.results.sweep.SweepResult` that the comparison table needs."""

    @property
    def file(self) -> SweepFile: ...
    @property
    def axis(self) -> str: ...
    @property
    def axes(self) -> list[str]: ...
    @property
    def other_axes(self) -> list[str]: ...
    @property
    def metrics(self) -> list[str]: ...
    @property
    def frame(self) -> Frame: ...
    @property
    def failed(self) -> Sequence[FailedCell]: ...
    def cell_name(self, key: CellKey) -> str: ...
    def differences(self, metric: str | None = None) -> list[PairedDifference]: ...
    def at(self, point: Mapping[str, str]) -> Frame: ...


def has_estimates(sweep: Sweep) -> bool:
    """Return whether any of a sweep's simulations stopped early for an estimate."""
    return "is_estimate" in sweep.frame and bool(sweep.frame["is_estimate"].eq(1).any())


def sweep_rows(sweep: Sweep) -> list[list[str]]:
    """Return the rows of a sweep's comparison table, header first, or [] if no run has finished.

    Column `n` counts the seeds in each mean.
    """
    left_out = sweep.file.metric, "makespan_s" if has_estimates(sweep) else "job_hours"
    extra = [name for name in HEADLINE if name in sweep.metrics and name not in left_out]
    shown = label(sweep.file.metric)
    compared = {(row.axis, _key(sweep, row)): row for row in sweep.differences()}
    marks = {
        (metric, row.axis, _key(sweep, row))
        for metric in extra
        for row in sweep.differences(metric)
        if row.verdict in DECIDED
    }
    columns = [*sweep.other_axes, sweep.axis] if sweep.axis else []
    head = [*columns, shown.unit or shown.name, "difference", "95 % interval", "verdict", "n"]
    rows = [head + [HEADLINE[metric] for metric in extra]]
    for point in ordered_points(sweep):
        cells = sweep.at(point)
        values = cells[sweep.file.metric].dropna().to_numpy(dtype=np.float64)
        row = compared.get((sweep.axis, tuple(point.values())))
        own = [number(mean_interval(values).mean * shown.scale)]
        if row is not None:
            own += [
                difference(row),
                interval(row),
                row.verdict if row.method != "none" or row.caveat else "-",
            ]
        else:
            own += ["baseline" if sweep.file.baseline else "-", "", ""]
        is_unpaired = row is not None and 0 < row.num_pairs < len(values)
        own.append(f"{len(values)} ({row.num_pairs} paired)" if row and is_unpaired else str(len(values)))
        for metric in extra:
            mark = "*" if (metric, sweep.axis, tuple(point.values())) in marks else " "
            own.append(number(float(cells[metric].mean()) * label(metric).scale) + mark)
        rows.append([*(point[axis] for axis in columns), *own])
    return rows if sweep.frame["status"].eq("finished").any() else []


def sweep_footnotes(sweep: Sweep) -> list[str]:
    """Return the footnotes for a sweep's comparison table."""
    notes: list[str] = []
    rows = sweep.differences()
    if rows:
        against = ", ".join(f"{axis}={point}" for axis, point in sweep.file.baseline.items())
        known = METRICS.get(sweep.file.metric)
        better = f"; {known.better} is better" if known and known.better != "neutral" else ""
        notes.append(f"difference: mean of paired differences over seeds, against {against}{better}")
        methods = {row.method for row in rows}
        if "student t" in methods:
            notes.append(f"interval: Student t, because a bootstrap needs {MIN_BOOTSTRAP_PAIRS} pairs")
        if "estimates" in methods:
            notes.append("interval: that of the estimates, where it is narrower than that of the seeds")
        if any(row.verdict.endswith("other data") for row in rows):
            notes.append(
                "other data: the arm does not train on what its baseline does; the warnings say by how much"
            )
        if any(name in sweep.metrics for name in HEADLINE):
            notes.append("*: the paired difference from the baseline has an interval without 0")
    return notes + verdict_notes(sweep)


def verdict_notes(sweep: Sweep) -> list[str]:
    """Return the footnotes about inconclusive comparisons and failed, missing or cut-off runs."""
    notes: list[str] = []
    rows = sweep.differences()
    if any(row.method == "none" and row.num_pairs < 2 for row in rows):
        notes.append("one pair of seeds gives no interval: run more seeds for a verdict")
    for verdict, caveat in dict.fromkeys((row.verdict, row.caveat) for row in rows if row.caveat):
        notes.append(f"{verdict}: no verdict on an arm and its baseline, because {caveat}")
    status = sweep.frame["status"].value_counts()
    causes: dict[str, list[str]] = {}
    for cell in sweep.failed:
        causes.setdefault(cell.error.strip().partition("\n")[0], []).append(sweep.cell_name(cell.key))
    for word in ("failed", "missing"):
        if word in status:
            notes.append(f"{status[word]} of {len(sweep.frame)} cells {word}")
    for cause, (first, *rest) in islice(causes.items(), _MAX_CAUSES):
        notes.append(f"failed: {first}{f' and {len(rest)} more' * bool(rest)}: {cause}")
    for word in sorted(set(status.index) - {"finished", "failed", "missing"}):
        limit = " at sim.max_sim_s" if word == "time_limit" else ""
        notes.append(f"{status[word]} of {len(sweep.frame)} cells cut off{limit} ({word}), in no mean")
    return notes


def _key(sweep: Sweep, row: PairedDifference) -> tuple[str, ...]:
    return tuple(row.point if axis == row.axis else row.others[axis] for axis in sweep.axes)


def ordered_points(sweep: Sweep) -> list[dict[str, str]]:
    """Return the sweep's grid points in table order.

    Points that differ only on the comparison axis are adjacent, with the baseline first.
    """
    return points_in_order(sweep.file, sweep.axis)
