"""A sweep: every cell as a row, arms against the baseline, plots over cells.

Guarantees that no cell goes missing unseen: a cell that failed, was cut off or has not run yet is a row with its
status, and every comparison says how many seeds it lacks. A cell that was cut off (`time_limit`) is in no mean and
no plot over cells: it did less work than the cells that it would be compared with.
"""

import reprlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import cached_property
from itertools import product
from math import isfinite, nan
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, cast

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.config._findings.margins import is_timed
from libra.config._sources.cell_files import cell_name, existing_cell_file
from libra.core.errors import UserError
from libra.record._summary.data_text import Metrics, describe_data
from libra.record._summary.metrics import METRICS
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.results._arguments import folder_of, refuse
from libra.record.results._gpu_time import run_metrics
from libra.record.results._plots.steps import plot_steps
from sim.results import _curves, _sweep_text, plots
from sim.results._cost_range import ONLY_SEEDS, CostRange
from sim.results._explaining import explanation
from sim.results._explaining.bottleneck import Bottleneck
from sim.results._explaining.cause import cause
from sim.results._explaining.conditions import (
    basis_line,
    chosen_setup_warnings,
    costs_line,
    job_statement,
    largest_error,
    mixed_cost_warnings,
    setting,
    setup_line,
)
from sim.results._explaining.job_differences import Config, own_roles, policy_section
from sim.results._explaining.unused import NEVER_ACTED, same_outcome, stored_warnings, unused_settings
from sim.results._moved_effects import range_of_pairs
from sim.results._naming import Arm, meant_metric, points_of
from sim.results._report_folder import report_folder
from sim.results._settings import Setting, setting_columns
from sim.results._verdicts import DataDifference, as_one_seed, copies_warning, final_verdict, seeds_are_copies
from sim.results.labels import label
from sim.results.plots._curves import plot_curves
from sim.results.reading import CellKey, FailedCell, SweepFile, finished_cells, read_failed, read_sweep_file
from sim.results.regret import MAKESPAN, makespan_frame, policy_axis
from sim.results.run import RunResult
from sim.results.stats import DECIDED, PairedDifference, paired_difference
from sim.results.table import ordered_points, sweep_footnotes, sweep_rows
from sim.results.work import Work, unequal_work, work_warnings
from sim.runner.endings import FINISHED
from sim.sweeps._moved_costs import Moved, read_moved
from sim.sweeps.config import CELLS


class SweepResult:
    """A sweep directory, finished or not. Opening raises UserError for a directory that is no sweep.

    A method takes an arm as its name, its policy's class, or a mapping of axes to points. Wrong arguments raise
    UserError.
    """

    def __init__(self, directory: Path | str) -> None:
        self.directory = folder_of("directory", directory)
        self.file: SweepFile = read_sweep_file(self.directory)
        self._cells = finished_cells(self.directory, self.file)
        self.failed: list[FailedCell] = [
            cell for cell in read_failed(self.directory, self.file) if cell.key not in self._cells
        ]
        self._differences: dict[str, list[PairedDifference]] = {}
        self._asked_about: dict[str, str] = {}

    @property
    def name(self) -> str:
        """Name of the experiment, else of the directory."""
        return self.file.name or self.directory.name

    @property
    def axes(self) -> list[str]:
        """Names of the axes."""
        return list(self.file.axes)

    @property
    def axis(self) -> str:
        """The compared axis: the first with a baseline, else the first; empty for a sweep of seeds alone."""
        return next(iter([*self.file.baseline, *self.file.axes]), "")

    @property
    def other_axes(self) -> list[str]:
        """The axes beside the compared one."""
        return [axis for axis in self.axes if axis != self.axis]

    @property
    def scheduling(self) -> list[tuple[Mapping[str, str], Any]]:
        """Point and `heterogeneous_rollout.scheduling` of every finished cell; None where a record has none."""
        found: list[tuple[Mapping[str, str], Any]] = []
        for key, run in self._cells.items():
            rollout = run.manifest["config"].get("heterogeneous_rollout")
            point = dict(zip(self.axes, key, strict=False))
            found.append((point, rollout.get("scheduling") if isinstance(rollout, dict) else None))
        return found

    @cached_property
    def frame(self) -> Frame:
        """One row per cell of the grid: the axes, seed, status (finished, failed, missing, or how it was cut off:
        `time_limit`), error, and a column per metric in the metric's own unit (nan unless finished).

        The last columns have the numeric `settings`.
        """
        arms = list(self._measured[self.axes].itertuples(index=False, name=None))
        arms = arms or [()] * len(self._measured)
        columns = {name: [each.values.get(arm, nan) for arm in arms] for name, each in self._settings.items()}
        return pd.concat([self._measured, pd.DataFrame(columns, dtype="float64")], axis="columns")

    @property
    def settings(self) -> list[str]:
        """The columns of `frame` that hold a number of the job: those of your policies, and all that vary.

        A policy's setting has its own name, and any other its key. The column of an axis names its points, so an
        axis of numbers has a second one that ends in `_value`.
        """
        return list(self._settings)

    @cached_property
    def _settings(self) -> dict[str, Setting]:
        arms = (tuple(point.values()) for point in self.file.points())
        return setting_columns(
            self.file.axes, {arm: self._configs.get(arm) for arm in arms}, set(self._measured)
        )

    @cached_property
    def _configs(self) -> dict[CellKey, Config]:
        """The resolved job of each arm that has a record."""
        return {key[:-1]: run.record.config for key, run in self._cells.items()}

    @cached_property
    def _measured(self) -> Frame:
        """`frame` without the settings."""
        errors = {cell.key: cell.error for cell in self.failed}
        rows: list[dict[str, Any]] = []
        for point in self.file.points():
            for seed in self.file.seeds:
                key = (*point.values(), seed)
                run = self._cells.get(key)
                status = _status(run) if run else "failed" if key in errors else "missing"
                row = {**point, "seed": seed, "status": status, "error": errors.get(key, "")}
                rows.append(row | (run.record.summary if run and status == "finished" else {}))
        head = [*self.axes, "seed", "status", "error"]
        found = {name for row in rows for name in row}
        metrics = [name for name in METRICS if name in found]
        metrics += sorted(found - set(head) - set(metrics))
        if self.file.metric not in metrics:
            metrics.append(self.file.metric)
        frame = pd.DataFrame(rows, columns=[*head, *metrics])
        return frame.astype(
            dict.fromkeys(metrics, "float64")
        ).copy()  # pandas warns of over 100 separate columns

    @property
    def metrics(self) -> list[str]:
        """Metrics that at least one cell knows."""
        return list(self._measured.iloc[:, len(self.axes) + 3 :].dropna(axis="columns", how="all").columns)

    def differences(self, metric: str | None = None) -> list[PairedDifference]:
        """Arms against the baseline, one axis of the baseline after the other. Raises UserError."""
        chosen = self._metric(metric)
        if chosen not in self._differences:
            rows: list[PairedDifference] = []
            for axis, point in self.file.baseline.items():
                others = [other for other in self.axes if other != axis]
                rows += paired_difference(self.frame, chosen, axis, point, others, self.file.seeds)
            self._differences[chosen] = [self._checked(row) for row in rows]
        return list(self._differences[chosen])

    def _checked(self, row: PairedDifference) -> PairedDifference:
        if self.seeds_are_copies(*row.points):
            row = as_one_seed(row)
        data = self._data_difference(*row.points)
        across = self._cost_range(*row.points, row.metric)
        margin = across.margin_percent if across else 0.0
        unequal = self.unequal_work(*row.points, row.metric)
        verdict, caveat = final_verdict(row.verdict, row.relative_percent, margin, data, unequal)
        row = replace(row, verdict=verdict, caveat=caveat, data_difference=str(data) if data else "")
        if across is not None:
            ends = {"cost_low_percent": across.low_percent, "cost_high_percent": across.high_percent}
            row = replace(row, across_costs=str(across), **ends)
        elif verdict in DECIDED and is_timed(row.metric) and largest_error(self._records(row.points[1])):
            row = replace(row, across_costs=ONLY_SEEDS)
        return replace(row, is_preferred=self._is_preferred(row))

    def _is_preferred(self, row: PairedDifference) -> bool:
        if self._asked_about:
            return self._asked_about.items() <= row.points[1].items()
        base, arm = (self._configs.get(self._arm_key(point), {}) for point in row.points)
        return any(policy_section(role, base) != policy_section(role, arm) for role in own_roles(arm))

    def _about(self, point: Arm | None) -> "SweepResult":
        """Return the same sweep, whose explanations are about this arm."""
        if point is None:
            return self
        about = copy(self)
        about._differences, about._asked_about = {}, points_of(point, self.file.axes)
        if not any(row.is_preferred for row in about.differences()):
            refuse("point", point, "it is the baseline, so give one of the arms that are compared with it")
        return about

    def _data_difference(self, baseline: Arm, arm: Arm) -> DataDifference:
        return DataDifference.of(self._paired_metrics(baseline, arm))

    def _paired_metrics(self, first: Arm, second: Arm) -> list[tuple[Metrics, Metrics]]:
        return [(mine.metrics, theirs.metrics) for mine, theirs in self._pairs(first, second)]

    def _pairs(self, first: Arm, second: Arm) -> list[tuple[Work, Work]]:
        """The work of two arms on each seed that both have finished."""
        mine, theirs = (self._work.get(self._arm_key(point), {}) for point in (first, second))
        return [(work, theirs[seed]) for seed, work in mine.items() if seed in theirs]

    def seeds_are_copies(self, first: Arm, second: Arm) -> bool:
        """Whether every seed gave the same run in both arms, as on a trace that is played in file order."""
        return seeds_are_copies(self._paired_metrics(first, second))

    def trains_on_other_data(self, first: Arm, second: Arm) -> bool:
        """Whether two arms differ in the lengths of their trained samples, or in the prompts that they discard."""
        return bool(self._data_difference(first, second))

    def cause(self, first: Arm, second: Arm) -> str:
        """Where the second arm saved or lost GPU time against the first, in one sentence."""
        mine, theirs = (self._arms.get(self._arm_key(point), {}) for point in (first, second))
        pairs = [
            (run_metrics(run), run_metrics(theirs[seed])) for seed, run in mine.items() if seed in theirs
        ]
        return cause(pairs, self.file.metric)

    def cost_margin_percent(self, first: Arm, second: Arm, metric: str) -> float:
        """The difference in `metric` between two arms that the uncertain costs could account for.

        It is 0 if the sweep has no range for them (`sweep.cost_range`).
        """
        across = self._cost_range(first, second, self._metric(metric))
        return across.margin_percent if across else 0.0

    def _cost_range(self, first: Arm, second: Arm, metric: str) -> CostRange | None:
        mine, theirs = (self._arms.get(self._arm_key(point), {}) for point in (first, second))
        pairs = [(run, theirs[seed]) for seed, run in mine.items() if seed in theirs]
        return range_of_pairs(pairs, self._moved, metric) if is_timed(metric) else None

    @cached_property
    def _moved(self) -> dict[str, list[Moved]]:
        return read_moved(self.directory)

    def unequal_work(self, first: Arm, second: Arm, metric: str) -> str:
        """Why two arms cannot be ranked by `metric`; empty if they can."""
        return unequal_work(self._pairs(first, second), self._metric(metric))

    def _arm_key(self, point: Arm | None) -> CellKey:
        return tuple(self.complete_point(point).values())

    @cached_property
    def _arms(self) -> dict[CellKey, dict[int, Run]]:
        """The finished runs by arm and seed."""
        arms: dict[CellKey, dict[int, Run]] = {}
        for key, run in self._cells.items():
            if _status(run) == "finished":
                arms.setdefault(key[:-1], {})[key[-1]] = run.record
        return arms

    @cached_property
    def _work(self) -> dict[CellKey, dict[int, Work]]:
        return {arm: {seed: Work.of(run) for seed, run in runs.items()} for arm, runs in self._arms.items()}

    def _records(self, point: Arm | None = None) -> list[Run]:
        """The finished runs of one arm, or of all."""
        arms = self._arms.values() if point is None else [self._arms.get(self._arm_key(point), {})]
        return [run for runs in arms for run in runs.values()]

    def arm_name(self, point: Arm) -> str:
        """The points of an arm, that of the compared axis first."""
        full = self.complete_point(point)
        return ", ".join(full[axis] for axis in (self.axis, *self.other_axes) if axis) or self.name

    @property
    def description(self) -> str:
        """The experiment's own description."""
        return next((str(run.config.get("description", "")).strip() for run in self._records()), "")

    @property
    def setup(self) -> str:
        """GPUs, model and workload in one line."""
        return setup_line(self._records())

    @property
    def costs(self) -> str:
        """Whether the times are measured, from a table or analytic, in one line."""
        return costs_line(self._records())

    @property
    def job_summary(self) -> str:
        """The batch, group size, staleness bound, samples in flight and placement, with Libra's choices marked."""
        return "\n".join(job_statement(self._records()))

    @property
    def warnings(self) -> list[str]:
        """What makes the numbers misleading: refused or dropped work, prompts that ran out, unlike costs."""
        arms: dict[str, list[str]] = {}
        for key, runs in self._arms.items():
            seeds = list(runs.values())
            own = [*unused_settings(seeds), *stored_warnings(seeds), *seeds[0].host.get("warnings", [])]
            for line in (*work_warnings(list(self._work[key].values())), *own):
                arms.setdefault(line, []).append(", ".join(map("=".join, zip(self.axes, key, strict=True))))
        lines = [
            line if len(names) == len(self._arms) else f"{_first_of(names)}: {line}"
            for line, names in arms.items()
        ]
        runs = self._records()
        mixed = [*mixed_cost_warnings(runs), *chosen_setup_warnings(runs), *_mixed_file_warnings(runs)]
        return [*mixed, *self._copies_warnings(), *self._arm_warnings(), *lines]

    def _copies_warnings(self) -> list[str]:
        """Return one line if the seeds of any comparison are copies. It names the arms unless it holds for all."""
        pairs = [row.points for row in self.differences()] or [(each, each) for each in self.file.points()]
        copied = [arm for baseline, arm in pairs if self.seeds_are_copies(baseline, arm)]
        if not copied:
            return []
        line = copies_warning(setting(self._records(copied[0])[0], "workload", {}))
        names = [", ".join(map("=".join, arm.items())) for arm in copied]
        return [line if len(copied) == len(pairs) else f"{_first_of(names)}: {line}"]

    def _arm_warnings(self) -> Iterator[str]:
        """Yield a line for each arm that trains on other data than its baseline, or does not differ from it."""
        for row in self.differences():
            baseline, arm = (", ".join(map("=".join, point.items())) for point in row.points)
            pairs = self._pairs(*row.points)
            if row.data_difference:
                yield f"{arm} trains on other data than {baseline}: {row.data_difference}"
            elif pairs and all(same_outcome(first.metrics, second.metrics) for first, second in pairs):
                yield f"{arm} {NEVER_ACTED}: its times and tokens on every seed are those of {baseline}"

    def training_data(self, point: Arm | None = None) -> str:
        """What an arm trained on, in one line; empty without a trainer. The arm is chosen as in `run`."""
        return describe_data([run.summary for run in self._records(self.complete_point(point))])

    def bottleneck(self, point: Arm | None = None) -> Bottleneck | None:
        """What limits an arm, by its means over seeds. Axes that `point` leaves out stand as in `run`."""
        return explanation.mean_bottleneck(self._records(self.complete_point(point)))

    def gpu_time(self, points: Sequence[Arm] | Arm | None = None) -> Frame:
        """Mean GPU seconds, with a row for each arm (by default all) and a column for each use."""
        arms: list[Any] = ordered_points(self) if points is None else [points]
        if isinstance(points, Iterable) and not isinstance(points, str | Mapping):
            arms = list(cast(Iterable[Any], points))
        if not arms:
            refuse("points", points, "give at least one arm, or none for all")
        return explanation.gpu_time_frame({self.arm_name(point): self._records(point) for point in arms})

    def comparison(self, metric: str | None = None) -> Frame:
        """The paired comparison (`sim.results.stats.paired_difference`) of one metric, by default the sweep's own.

        A row per arm: the axes, `against`, means over the pairs with the unit in the column's name, the
        difference and its 95 % interval in %, verdict, pairs and seeds left out, and how the interval was made.
        With a trainer, two more columns have the differences in the training data. The last two have the range across
        the uncertain costs, if the sweep has one.
        """
        chosen = self._metric(metric)
        shown = label(chosen)
        unit = f" [{shown.unit}]" if shown.unit else ""
        rows = [
            {
                **{axis: row.point if axis == row.axis else row.others[axis] for axis in self.axes},
                "against": row.baseline_point,
                shown.text: row.mean * shown.scale,
                f"baseline{unit}": row.baseline_mean * shown.scale,
                f"difference{unit if shown.unit != '%' else ' [% points]'}": row.difference * shown.scale,
                "difference [%]": row.relative_percent,
                "low [%]": row.low_percent,
                "high [%]": row.high_percent,
                "verdict": row.verdict,
                "pairs": row.num_pairs,
                "left out": row.num_missing,
                "interval": row.method,
                **self._data_columns(row),
                **_cost_columns(row),
            }
            for row in self.differences(chosen)
        ]
        return pd.DataFrame(rows)

    def _data_columns(self, row: PairedDifference) -> dict[str, float]:
        found = self._data_difference(*row.points)
        if not isfinite(found.length):
            return {}
        return {
            "trained length [%]": 100 * found.length,
            "discarded prompts [% points]": 100 * (found.discarded - found.baseline_discarded),
        }

    def run(self, point: Arm | None = None, seed: int | None = None) -> RunResult:
        """One cell. Axes that `point` leaves out stand at the baseline, else at their first point; `seed` at the
        first. Raises UserError for an unknown point, and for a cell that is not finished."""
        key = (*self.complete_point(point).values(), self._seed(seed))
        if key not in self._cells:
            raise UserError(
                f"{self.directory}: cell {self.cell_name(key)} is not finished; run the sweep again to fill it"
            )
        return self._cells[key]

    def job_file(self, point: Arm | None = None, seed: int | None = None) -> Path:
        """Return the experiment file of one cell, for the executor. The cell is chosen as in `run`.

        Raises UserError unless the sweep is of a real job.
        """
        name = cell_name(self.complete_point(point), self._seed(seed))
        run = self._cells.get((*self._arm_key(point), self._seed(seed)))
        if run is not None and run.directory.parent.name != CELLS:
            raise UserError(
                f"{self.directory}: now holds another sweep; run this one again, which reuses its cells"
            )
        return existing_cell_file(self.directory, name)

    def complete_point(self, point: Arm | None = None) -> dict[str, str]:
        """`point` with the axes that it leaves out at the baseline, else at their first point. Raises UserError."""
        full = {axis: self.file.baseline.get(axis, points[0]) for axis, points in self.file.axes.items()}
        return full | points_of(point, self.file.axes)

    def cell_name(self, key: Sequence[Any]) -> str:
        """`axis=point, ..., seed=n` for a person."""
        if not isinstance(key, tuple | list) or len(key) != len(self.axes) + 1:
            refuse("key", key, f"give a tuple of {', '.join([*self.axes, 'seed'])}")
        return ", ".join(f"{name}={value}" for name, value in zip([*self.axes, "seed"], key, strict=True))

    def runs(self, point: Arm | None = None) -> list[RunResult]:
        """Recorded cells at the points that `point` names, in grid order, those that were cut off included."""
        at = {self.axes.index(axis): name for axis, name in points_of(point, self.file.axes).items()}
        return [run for key, run in self._cells.items() if all(key[i] == name for i, name in at.items())]

    def places(self) -> list[dict[str, str]]:
        """Every combination of the points of the axes beside the compared one; one empty one without any."""
        names = (self.file.axes[axis] for axis in self.other_axes)
        return [dict(zip(self.other_axes, place, strict=True)) for place in product(*names)]

    def representative(self) -> RunResult | None:
        """The baseline's cell of the first seed, or the cell with tables that comes closest to it; finished ones
        come before those that were cut off."""
        baseline = self.complete_point().values()
        full = [(key, run) for key, run in self._cells.items() if run.is_full]
        # max keeps the first of equals, which is the one with the earliest seed.

        def closeness(item: tuple[CellKey, RunResult]) -> tuple[bool, int]:
            return _status(item[1]) == "finished", sum(map(str.__eq__, item[0][:-1], baseline))

        best = max(full, key=closeness, default=None)
        return None if best is None else best[1]

    def details(self, point: Arm | None = None) -> str:
        """The comparison with further metrics, and regret, wins, GPU time, bottlenecks and training data.

        A `*` marks a mean whose paired difference from the baseline has an interval without 0.
        point: the arm to explain; by default the best of your own, or else the largest win.
        """
        return _sweep_text.details(self._about(point))

    def table(self) -> str:
        """The same as `details`."""
        return self.details()

    def rows(self) -> list[list[str]]:
        """Cells of the comparison, the head first; none where no cell has finished. n: seeds in the means."""
        return sweep_rows(self)

    def footnotes(self) -> list[str]:
        """What a reader of `details` has to know, line by line."""
        return sweep_footnotes(self)

    def at(self, point: Arm) -> Frame:
        """Rows of `frame` at the points that `point` names."""
        chosen = self.frame
        for axis, name in points_of(point, self.file.axes).items():
            chosen = chosen[chosen[axis] == name]
        return chosen

    def _metric(self, metric: str | None) -> str:
        if not isinstance(metric, str | None):
            refuse("metric", metric, f"give one name, such as {self.file.metric!r}")
        chosen = metric or self.file.metric
        if chosen not in self._measured.columns[len(self.axes) + 3 :]:
            raise UserError(f"{self.directory}: no metric {chosen}", fix=meant_metric(chosen, self.metrics))
        return chosen

    def _seed(self, seed: int | None) -> int:
        if seed is None:
            return self.file.seeds[0]
        if not isinstance(seed, Integral) or seed not in self.file.seeds:
            refuse("seed", seed, f"give one of the sweep's seeds, {reprlib.repr(self.file.seeds)}")
        return int(seed)

    def report(self, out: str | Path | None = None, *, point: Arm | None = None) -> Path:
        """Write `report.html` with its figures, tables and traces, and return its path.

        out: by default the result's folder, or `runs/NAME-report` if it has none of its own.
        point: the arm to explain, as in `details`.
        """
        from sim.results.report.build import report_of  # It imports this module.

        own = self.directory if read_sweep_file(self.directory) == self.file else None
        return report_of(self._about(point), self.directory, report_folder(out, own, self.name))

    def _colours(self, axis: str) -> dict[str, str]:
        return plots.colours_of(self.file.axes.get(axis, [self.name]))

    def plot_differences(self, metric: str | None = None, *, ax: Axes | None = None) -> Figure:
        """Each arm's paired difference from the baseline, with its interval and a dot for each seed."""
        chosen = self._metric(metric)
        rows = self.differences(chosen)
        seeds = []
        for row in rows:
            base, arm = (self.at(point)[chosen].to_numpy(np.float64) for point in row.points)
            seeds.append((arm - base)[np.isfinite(arm - base)])
        shown = label(chosen)
        colours = [self._colours(row.axis)[row.point] for row in rows]
        remarks = [self._data_difference(*row.points).brief() for row in rows]
        return plots.plot_differences(
            rows, seeds, colours, shown.name, unit=shown.unit, scale=shown.scale, remarks=remarks, ax=ax
        )

    def plot_curve(
        self, setting: str, metric: str | None = None, *, paired: bool = False, ax: Axes | None = None
    ) -> Figure:
        """A metric against one of the `settings`, with 95 % intervals. An arm without that setting is a level line.

        paired: draw the difference from the baseline in percent, whose intervals are those of the verdicts.
        """
        chosen, along = self._metric(metric), _curves.setting_named(setting, self._settings)
        values = _curves.changes(self, chosen) if paired else _curves.means(self, chosen)
        quantity = f"difference in {label(chosen).name} [%]" if paired else label(chosen).text
        return plot_curves(_curves.curves_of(self, along, self._settings, values), along.name, quantity, ax)

    def plot_steps(
        self,
        point: Arm | None = None,
        seed: int | None = None,
        *,
        against: Arm | None = None,
        window_s: tuple[float, float] | None = None,
        ax: Axes | Sequence[Axes] | None = None,
    ) -> Figure:
        """Two arms on one seed: each replica's load, the trainer's work, and each step's straggler with its moves.

        By default, these are the verdict's arm and its baseline.
        """
        row = explanation.featured(self)
        arm = self.complete_point(row.points[1] if row and point is None else point)
        baseline = row.points[0] if row and point is None else arm | dict(self.file.baseline)
        if against is not None:
            baseline = arm | points_of(against, self.file.axes)
        runs = (self.run(each, seed) for each in (baseline, arm))
        return plot_steps({run.cell: run.record for run in runs}, window_s=window_s, ax=ax)

    def plot_gpu_time(self, points: Sequence[Arm] | Arm | None = None, *, ax: Axes | None = None) -> Figure:
        """`gpu_time` as stacked bars."""
        frame = self.gpu_time(points)
        return plots.plot_gpu_time(frame, *explanation.gpu_time_unit(frame), ax=ax)

    def plot_throughput(self, metric: str | None = None, *, ax: Axes | None = None) -> Figure:
        """Bars of a metric, by default the sweep's own, with intervals over seeds (`sim.results.plots.plot_bars`)."""
        chosen = self._metric(metric)
        shown = label(chosen)
        frame = self.frame if self.axis else self.frame.assign(sweep=self.name)
        return plots.plot_bars(
            frame,
            chosen,
            shown.text,
            self.axis or "sweep",
            self.other_axes,
            scale=shown.scale,
            baseline_point=self.file.baseline.get(self.axis, ""),
            colours=self._colours(self.axis),
            ax=ax,
        )

    def plot_regret(self, *, ax: Axes | None = None) -> Figure:
        """Bars of the makespan: the lower bound, the oracle, the policies. Raises UserError without a policy axis."""
        axis = policy_axis(self)
        if not axis:
            raise UserError(f"{self.directory}: no axis changes the router, so there is no regret to plot")
        others = [name for name in self.axes if name != axis]
        text = label(MAKESPAN).text
        return plots.plot_bars(
            makespan_frame(self),
            MAKESPAN,
            text,
            axis,
            others,
            baseline_point=self.file.baseline.get(axis, ""),
            colours=self._colours(axis),
            ax=ax,
        )

    def plot_latency_cdf(self, *, ax: Axes | None = None, **others: str) -> Figure:
        """Turn latency of each point of the compared axis, all seeds together, at one point of the other axes.

        `others`: axis=point; axes left out stand at the baseline, else at their first point. Cells recorded as
        summaries have no turns, and cells that were cut off do not count; a point with none but those is left out.
        """
        chosen = self.complete_point(others)
        at = {axis: chosen[axis] for axis in self.other_axes}
        parts: dict[str, Any] = {}
        for name in self.file.axes.get(self.axis, [self.name]):
            runs = self.runs(at | ({self.axis: name} if self.axis else {}))
            found = [plots.turn_latencies(r.turns) for r in runs if r.is_full and _status(r) == "finished"]
            if found:
                parts[name] = np.concatenate(found)
        place = ", ".join(f"{axis}: {name}" for axis, name in at.items())
        title = f"Turn latency, {place}" if place else ""
        return plots.plot_latency_cdf(parts, title=title, colours=self._colours(self.axis), ax=ax)

    if not TYPE_CHECKING:  # Type checkers would otherwise accept every name.

        def __getattr__(self, name: str) -> NoReturn:
            if name.startswith("_") or hasattr(type(self), name) or not hasattr(RunResult, name):
                return object.__getattribute__(self, name)  # raises Python's own error
            raise AttributeError(f"{name} belongs to one run of a sweep; use .run(ARM, SEED).{name}")

    def __repr__(self) -> str:
        return f"SweepResult({str(self.directory)!r})"

    def __str__(self) -> str:
        return _sweep_text.answer(self, basis_line(self._records()))

    def _repr_html_(self) -> str:
        return _sweep_text.answer_html(self, basis_line(self._records()))


def _mixed_file_warnings(runs: Sequence[Run]) -> list[str]:
    """Return a line for each file that changed between two cells. Only those that a policy opens itself can."""
    contents = {entry for run in runs for entry in run.host.get("files", {}).items()}
    counts = Counter(path for path, _ in sorted(contents))
    return [
        f"{path} changed while the sweep ran, so its cells are not comparable; run it again with --fresh"
        for path, count in counts.items()
        if count > 1
    ]


def _cost_columns(row: PairedDifference) -> dict[str, float]:
    if row.cost_low_percent is None or row.cost_high_percent is None:
        return {}
    return {"low across costs [%]": row.cost_low_percent, "high across costs [%]": row.cost_high_percent}


def _first_of(names: Sequence[str]) -> str:
    return names[0] + (f" and {len(names) - 1} more" if len(names) > 1 else "")


def _status(run: RunResult) -> str:
    """`finished`, or how a run that did not come to its end was ended."""
    reason = str(run.manifest["exit_reason"])
    return "finished" if reason in FINISHED else reason
