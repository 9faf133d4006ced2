"""Tables and plots of a sweep. Simulations that were cut off are excluded from aggregate plots."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from libra.core.errors import UserError
from sim.results import sweep_text
from sim.results.data.conditions import (
    basis_line,
)
from sim.results.data.sweep import status_of
from sim.results.explaining import explanation
from sim.results.explaining.sweep import ExplainedSweep
from sim.results.labels import Arm, label, points_of
from sim.results.regret import MAKESPAN, makespan_frame, policy_axis
from sim.results.shown_run import ShownRun
from sim.results.sweep_text import sweep_footnotes, sweep_rows

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

ShownRunT = TypeVar("ShownRunT", bound=ShownRun, covariant=True)


class ShownSweep(ExplainedSweep[ShownRunT]):
    """A sweep's results with the tables and plots that its report needs."""

    def details(self, point: Arm | None = None) -> str:
        """Return the full comparison of the sweep's variants as text.

        It includes more metrics, the gap to ideal routing (regret), pairwise wins, GPU time, bottlenecks and
        training data. A `*` marks a significant difference from the baseline: the confidence interval
        of the paired (seed-by-seed) difference excludes 0.

        Args:
            point: The variant to explain. The default is the best one with a custom policy, or else the
                largest win.
        """
        return sweep_text.details(self._about(point))

    def table(self) -> str:
        """Return the full comparison as text. This is an alias of `details`."""
        return self.details()

    def rows(self) -> list[list[str]]:
        """Return the comparison table as rows of strings, header first, or [] if no simulation has finished.

        The column `n` is the number of seeds in each mean.
        """
        return sweep_rows(self)

    def footnotes(self) -> list[str]:
        """Return the footnotes of the comparison table in `details`, one per line."""
        return sweep_footnotes(self)

    def _colours(self, axis: str) -> dict[str, str]:
        from libra.results.plots.style import colours_of

        return colours_of(self.file.axes.get(axis, [self.name]))

    def plot_differences(self, metric: str | None = None, *, ax: Axes | None = None) -> Figure:
        """Plot each variant's paired difference from the baseline, with its interval and a dot per seed."""
        from sim.results.plots.sweep import plot_differences

        chosen = self._metric(metric)
        rows = self.differences(chosen)
        seeds = []
        for row in rows:
            base, arm = (self.at(point)[chosen].to_numpy(np.float64) for point in row.points)
            seeds.append((arm - base)[np.isfinite(arm - base)])
        shown = label(chosen)
        colours = [self._colours(row.axis)[row.point] for row in rows]
        remarks = [self._data_difference(*row.points).brief() for row in rows]
        return plot_differences(
            rows, seeds, colours, shown.name, unit=shown.unit, scale=shown.scale, remarks=remarks, ax=ax
        )

    def plot_curve(
        self, setting: str, metric: str | None = None, *, paired: bool = False, ax: Axes | None = None
    ) -> Figure:
        """Plot a metric against one of the sweep's `settings`, with 95 % confidence intervals.

        A variant without that setting is drawn as a horizontal line.

        Args:
            paired: Plot the difference from the baseline in percent, with the intervals that the verdicts
                use.
        """
        from sim.results import curves
        from sim.results.plots.sweep import plot_curves

        chosen, along = self._metric(metric), curves.setting_named(setting, self._settings)
        values = curves.changes(self, chosen) if paired else curves.means(self, chosen)
        quantity = f"difference in {label(chosen).name} [%]" if paired else label(chosen).text
        return plot_curves(curves.curves_of(self, along, self._settings, values), along.name, quantity, ax)

    def plot_steps(
        self,
        point: Arm | None = None,
        seed: int | None = None,
        *,
        against: Arm | None = None,
        window_s: tuple[float, float] | None = None,
        ax: Axes | Sequence[Axes] | None = None,
    ) -> Figure:
        """Plot timelines of two variants on one seed, to show why one is faster.

        Each shows replica load, trainer activity, migrations and each step's last trajectory to finish.

        Args:
            point: The variant. The default is the one that the sweep's summary highlights.
            against: The variant to compare with. The default is the baseline.
        """
        from libra.results.plots.steps import plot_steps

        row = explanation.featured(self)
        arm = self.complete_point(row.points[1] if row and point is None else point)
        baseline = row.points[0] if row and point is None else arm | dict(self.file.baseline)
        if against is not None:
            baseline = arm | points_of(against, self.file.axes)
        runs = (self.run(each, seed) for each in (baseline, arm))
        return plot_steps({run.cell: run.record for run in runs}, window_s=window_s, ax=ax)

    def plot_gpu_time(self, points: Sequence[Arm] | Arm | None = None, *, ax: Axes | None = None) -> Figure:
        """Plot each variant's GPU time by activity as a stacked bar."""
        from libra.results.plots.utilisation import plot_gpu_time

        return plot_gpu_time(self.gpu_time(points), ax=ax)

    def plot_throughput(self, metric: str | None = None, *, ax: Axes | None = None) -> Figure:
        """Plot a bar chart of a metric, by default the sweep's main one, with intervals over seeds.

        See `sim.results.plots.plot_bars`.
        """
        from sim.results.plots.sweep import plot_bars

        chosen = self._metric(metric)
        shown = label(chosen)
        frame = self.frame if self.axis else self.frame.assign(sweep=self.name)
        return plot_bars(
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
        """Plot each routing policy's makespan beside two references, as a bar chart.

        The references are a theoretical lower bound, and an oracle router that knows trajectory lengths in
        advance.

        Raises:
            UserError: If no sweep axis changes the router.
        """
        from sim.results.plots.sweep import plot_bars

        axis = policy_axis(self)
        if not axis:
            raise UserError(f"{self.directory}: no axis changes the router, so there is no regret to plot")
        others = [name for name in self.axes if name != axis]
        text = label(MAKESPAN).text
        return plot_bars(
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
        """Plot the CDF of turn latency for each value of the sweep's main axis, pooling all seeds.

        Only finished runs with full tables are used. A value without such runs gets no curve.

        Args:
            **others: The values at which to fix the other axes, as `axis=value`. Each defaults to its
                baseline, or else its first value.
        """
        from libra.results.plots.latency import plot_latency_cdf, turn_latencies

        chosen = self.complete_point(others)
        at = {axis: chosen[axis] for axis in self.other_axes}
        parts: dict[str, Any] = {}
        for name in self.file.axes.get(self.axis, [self.name]):
            runs = self.runs(at | ({self.axis: name} if self.axis else {}))
            found = [turn_latencies(r.turns) for r in runs if r.is_full and status_of(r) == "finished"]
            if found:
                parts[name] = np.concatenate(found)
        place = ", ".join(f"{axis}: {name}" for axis, name in at.items())
        title = f"Turn latency, {place}" if place else ""
        return plot_latency_cdf(parts, title=title, colours=self._colours(self.axis), ax=ax)

    def __str__(self) -> str:
        return sweep_text.answer(self, basis_line(self._records()))

    def _repr_html_(self) -> str:
        return sweep_text.answer_html(self, basis_line(self._records()))


AnySweep = ShownSweep[ShownRun]
