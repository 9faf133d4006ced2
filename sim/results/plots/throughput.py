"""A bar chart of one metric per sweep variant, with confidence intervals and a dot per seed."""

from collections.abc import Mapping, Sequence
from math import isfinite

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, FuncFormatter

from libra.record.frames import Frame
from libra.results.plots.crowding import labels_of
from libra.results.plots.fonts import legible
from libra.results.plots.style import (
    MUTED,
    colours_of,
    empty,
    ink,
    label_rows,
    muted,
    note,
    place,
    styled,
)
from sim.results.grouping import grouped
from sim.results.stats import interval_over_seeds

_BAR = 0.36
"""The height of one bar, in inches."""


@styled
def plot_bars(
    frame: Frame,
    metric: str,
    label: str,
    axis: str,
    other_axes: Sequence[str],
    *,
    scale: float = 1.0,
    baseline_point: str = "",
    colours: Mapping[str, str] | None = None,
    ax: Axes | None = None,
) -> Figure:
    """Plot a bar with the mean of `metric` for each value of a sweep axis, grouped by the other axes.

    Error bars show the 95 % interval over seeds (`sim.results.stats.interval_over_seeds`).

    Args:
        frame: One row per simulation (`sim.results.SweepResult.frame`).
        label: The metric's name and unit, after multiplying by `scale`.
        colours: The colour of each axis value. Missing values are grey.
    """
    values = frame[[*other_axes, axis, metric]].copy()
    values = values[np.isfinite(values[metric])]
    groups = grouped(values, other_axes)
    colours = colours or colours_of(dict.fromkeys(frame[axis].astype(str)))
    num_bars = sum(part[axis].nunique() for _, part in groups)
    figure, ax = place(ax, 8.0, 1.2 + _BAR * (num_bars + 0.8 * len(groups)))
    if not num_bars:
        empty(ax, f"no finished cell has {label}")
        return figure
    at, ticks, names, num_seeds, varies = 0.0, [], [], 0, False
    for points, part in groups:
        if other_axes:
            title = ", ".join(f"{name}: {point}" for name, point in points.items())
            heading = ax.text(
                0.006,
                at - 0.62,
                legible(title),
                fontsize="small",
                color=muted(),
                va="bottom",
                transform=ax.get_yaxis_transform(),
            )
            labels_of(ax).headings.append(heading)
            at += 0.15
        for point, arm in part.groupby(axis, sort=False):
            seeds = arm[metric].to_numpy(dtype=np.float64) * scale
            num_seeds = max(num_seeds, len(seeds))
            varies |= len(set(seeds)) > 1
            _bar(ax, at, seeds, colours.get(str(point), MUTED))
            ticks.append(at)
            names.append(f"{point} (baseline)" if str(point) == baseline_point else str(point))
            at += 1.0
        at += 0.8
    label_rows(ax, ticks, names)
    ax.set_ylim(at - 1.1, -0.95 if other_axes else -0.7)
    ax.set_xlim(left=min(0.0, float(values[metric].min()) * scale * 1.05))
    ax.xaxis.set_major_formatter(_plain_numbers(float(values[metric].abs().max()) * scale))
    ax.set_xlabel(label)
    ax.grid(axis="x")
    sample = "every seed gave the same value" if num_seeds > 1 else "one seed"
    ax.set_title(label.partition(" [")[0].capitalize())
    note(ax, "bar: mean, line: 95 % interval, dot: one seed" if varies else f"{sample}, so no interval")
    return figure


def _bar(ax: Axes, at: float, seeds: np.ndarray, colour: str) -> None:
    found = interval_over_seeds(seeds)
    ax.barh(at, found.mean, height=0.72, color=colour, alpha=0.75)
    if isfinite(found.low):
        ax.plot([found.low, found.high], [at, at], color=ink(), linewidth=1.6, solid_capstyle="butt")
        ax.plot([found.low, found.high], [at, at], "|", color=ink(), markersize=8)
    if len(seeds) > 1:
        spread = at + np.linspace(-0.2, 0.2, len(seeds))
        ax.plot(seeds, spread, "o", color="white", markeredgecolor="black", markersize=3, markeredgewidth=0.6)


def _plain_numbers(largest: float) -> EngFormatter | FuncFormatter:
    if largest >= 1e6:
        return EngFormatter(sep="")
    return FuncFormatter(lambda value, _: f"{value:,.0f}" if largest >= 20 else f"{value:g}")
