"""Compares a sweep's variants with their baseline, and reports how many seeds lack a result."""

from copy import copy
from dataclasses import replace
from functools import cached_property
from math import isfinite
from pathlib import Path
from typing import Self

import pandas as pd

from libra.job.findings.margins import is_timed
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.summary.text import Metrics
from libra.results.arguments import refuse
from sim.results.cost_range import ONLY_SEEDS, CostRange, range_of_pairs
from sim.results.data.conditions import (
    largest_error,
)
from sim.results.data.job_differences import own_roles, policy_section
from sim.results.data.sweep import RunT, SweepData
from sim.results.data.sweep_files import (
    CellKey,
)
from sim.results.judging import DataDifference, Judgement, Work, judge, seeds_are_copies, unequal_work
from sim.results.labels import Arm, label, points_of
from sim.results.stats import DECIDED, PairedDifference, paired_difference
from sim.runner.measuring import Measurement
from sim.sweeps.cost_sensitivity import Moved, read_moved


class JudgedSweep(SweepData[RunT]):
    """A sweep's results, with statistical comparisons of each variant against the baseline."""

    def __init__(self, directory: Path | str) -> None:
        super().__init__(directory)
        self._differences: dict[str, list[PairedDifference]] = {}
        self._asked_about: dict[str, str] = {}

    def differences(self, metric: str | None = None) -> list[PairedDifference]:
        """Return each variant's difference from the baseline in `metric`, comparing runs with equal seeds.

        If several sweep axes have a baseline value, the comparisons along each axis are concatenated.

        Raises:
            UserError: If the metric is unknown.
        """
        chosen = self._metric(metric)
        if chosen not in self._differences:
            rows: list[PairedDifference] = []
            for axis, point in self.file.baseline.items():
                others = [other for other in self.axes if other != axis]
                rows += paired_difference(self.frame, chosen, axis, point, others, self.file.seeds)
            self._differences[chosen] = [self._with_final_verdict(row) for row in rows]
        return list(self._differences[chosen])

    def judgement(self, first: Arm, second: Arm, metric: str) -> Judgement:
        """Judge whether variant `second` beats `first` in `metric`, on the seeds that both have finished."""
        metric = self._metric(metric)
        across, unequal = self._cost_range(first, second, metric), self.unequal_work(first, second, metric)
        pairs = [
            (Measurement.of(mine), Measurement.of(theirs))
            for mine, theirs in self._runs_by_seed(first, second)
        ]
        ends = across and (across.low_percent, across.high_percent)
        return judge(pairs, metric, range_percent=ends, unequal_work=unequal)

    def _runs_by_seed(self, first: Arm, second: Arm) -> list[tuple[Run, Run]]:
        mine, theirs = (self._arms.get(self._arm_key(point), {}) for point in (first, second))
        return [(mine[seed], theirs[seed]) for seed in self.file.seeds if seed in mine and seed in theirs]

    def _with_final_verdict(self, row: PairedDifference) -> PairedDifference:
        found, across = self.judgement(*row.points, row.metric), self._cost_range(*row.points, row.metric)
        said = {"verdict": found.verdict, "caveat": found.caveat, "margin_percent": found.margin_percent}
        row = replace(row, **(found.statistics | said), data_difference=str(found.data) if found.data else "")
        if across is not None:
            ends = {"cost_low_percent": across.low_percent, "cost_high_percent": across.high_percent}
            row = replace(row, across_costs=str(across), **ends)
        elif row.verdict in DECIDED and is_timed(row.metric) and largest_error(self._records(row.points[1])):
            row = replace(row, across_costs=ONLY_SEEDS)
        return replace(row, is_preferred=self._is_preferred(row))

    def _is_preferred(self, row: PairedDifference) -> bool:
        if self._asked_about:
            return self._asked_about.items() <= row.points[1].items()
        base, arm = (self._configs.get(self._arm_key(point), {}) for point in row.points)
        return any(policy_section(role, base) != policy_section(role, arm) for role in own_roles(arm))

    def _about(self, point: Arm | None) -> Self:
        """Return a copy of the sweep whose summaries highlight the variant `point`, or `self` if it is None."""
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
        """Return two variants' trajectory counts and metrics, for each seed that both have finished."""
        mine, theirs = (self._work.get(self._arm_key(point), {}) for point in (first, second))
        return [(work, theirs[seed]) for seed, work in mine.items() if seed in theirs]

    @cached_property
    def _work(self) -> dict[CellKey, dict[int, Work]]:
        return {arm: {seed: Work.of(run) for seed, run in runs.items()} for arm, runs in self._arms.items()}

    def seeds_are_copies(self, first: Arm, second: Arm) -> bool:
        """Return whether there are several seeds, but the seed had no effect on either variant's results.

        This happens, for example, if the workload replays a trace without shuffling.
        """
        return seeds_are_copies(self._paired_metrics(first, second))

    def trains_on_other_data(self, first: Arm, second: Arm) -> bool:
        """Return whether two variants' training data differs by more than the tolerances.

        The mean sample length, the prompt discard rate and the data sources' proportions are compared.
        """
        return bool(self._data_difference(first, second))

    def cost_margin_percent(self, first: Arm, second: Arm, metric: str) -> float:
        """Return the difference in `metric` between two variants that cost model error could explain.

        The result is in percent. It is 0 if the variants use the same costs, as when only their policies differ.
        """
        return self.judgement(first, second, metric).margin_percent

    def _cost_range(self, first: Arm, second: Arm, metric: str) -> CostRange | None:
        pairs = self._runs_by_seed(first, second)
        return range_of_pairs(pairs, self._moved, metric) if is_timed(metric) else None

    @cached_property
    def _moved(self) -> dict[str, list[Moved]]:
        return read_moved(self.directory)

    def unequal_work(self, first: Arm, second: Arm, metric: str) -> str:
        """Return why ranking two variants by `metric` would be unfair, or "" if it is fair.

        For example, one variant may have dropped more trajectories.
        """
        return unequal_work(self._pairs(first, second), self._metric(metric))

    def comparison(self, metric: str | None = None) -> Frame:
        """Return a table that compares each variant with the baseline on `metric`, paired by seed.

        The default is the sweep's main metric. See `sim.results.stats.paired_difference` for the statistics.
        The columns are:

        - The variant's axis values, and the baseline (`against`).
        - Both means over the paired seeds, with the unit in the column name.
        - The difference, its 95 % interval in percent, and the verdict.
        - The numbers of paired and omitted seeds, and the interval method.
        - Two differences in the training data, if the runs trained.
        - The range implied by cost model error, if the sweep estimated it.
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


def _cost_columns(row: PairedDifference) -> dict[str, float]:
    if row.cost_low_percent is None or row.cost_high_percent is None:
        return {}
    return {"low across costs [%]": row.cost_low_percent, "high across costs [%]": row.cost_high_percent}
