"""Plots a sweep's variants: as bars, as paired differences, and as curves over a setting or over staleness."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from math import inf, isfinite
from typing import Any, Final

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, FuncFormatter

from libra.record.frames import Frame
from libra.results.plots.label_layout import labels_of
from libra.results.plots.style import (
    MUTED,
    beside,
    colours_of,
    empty,
    ink,
    label_rows,
    legend_below,
    legible,
    muted,
    note,
    optional,
    palette,
    panels,
    place,
    styled,
)
from sim.results.stats import (
    DECIDED,
    Floats,
    Interval,
    PairedDifference,
    direction,
    grouped,
    interval_over_seeds,
)

_BAR = 0.36
"""The height of one bar, in inches."""

_WIDTH_IN: Final = 6.0
_MARKERS: Final = "os^Dv"
_WIDE_RANGE: Final = 8.0
"""The ratio of largest to smallest value at which the axis becomes logarithmic."""
_MAX_TICKS: Final = 8

_AGES: Final = {"staleness_mean": "Mean age [train steps]", "staleness_max": "Oldest age [train steps]"}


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
        frame: One row per simulation (`sim.SweepResult.frame`).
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


@styled
def plot_differences(
    rows: Sequence[PairedDifference],
    seeds: Sequence[Floats],
    colours: Sequence[str],
    name: str,
    *,
    unit: str,
    scale: float,
    ax: Axes | None,
    remarks: Sequence[str],
) -> Figure:
    """Plot each variant's difference from the baseline: its mean, confidence interval and seeds.

    Differences are percentages of the baseline's mean. If a baseline is 0, they are multiplied by `scale` and
    shown in `unit`.

    Args:
        seeds: Each row's per-seed differences.
        remarks: Text to show under each row's verdict.
    """
    shown = [each for each in zip(rows, seeds, colours, remarks, strict=True) if each[0].num_pairs]
    figure, ax = place(ax, 9.0, 1.15 + (0.46 if any(remarks) else 0.36) * max(1, len(shown)))
    if not shown:
        empty(ax, "no arm shares a finished seed with a baseline")
        return figure
    relative = all(isfinite(row.relative_percent) for row, *_ in shown)
    unit = "%" if relative else unit
    for at, (row, pairs, colour, remark) in enumerate(shown):
        factor = 100.0 / abs(row.baseline_mean) if relative else scale
        bounds = (row.low_percent, row.high_percent) if relative else (row.low * scale, row.high * scale)
        mean, decided = row.difference * factor, row.verdict in DECIDED
        ax.plot(bounds, [at, at], color=colour, linewidth=3.0, solid_capstyle="butt")
        ax.plot(pairs * factor, np.full(len(pairs), at + 0.24), ".", color=colour, markersize=4, alpha=0.7)
        ax.plot(
            mean,
            at,
            "o",
            color=colour,
            markersize=8,
            markerfacecolor=colour if decided else ax.get_facecolor(),
        )
        text = f"{mean:+.1f} {unit}" if relative else f"{mean:+.3g} {unit}"
        text += f", {row.verdict}" if row.method != "none" or row.caveat else ""
        text += f"\n{remark}" if remark else ""
        style = {"fontweight": "bold"} if decided else {"color": muted()}
        beside(ax, at, text, **style)
    against = [_baseline_of(row) for row, *_ in shown]
    names = [", ".join([row.point, *row.others.values()]) for row, *_ in shown]
    if is_mixed := len(set(against)) > 1:
        names = [f"{each} against {row.baseline_point}" for each, (row, *_) in zip(names, shown, strict=True)]
    label_rows(ax, range(len(shown)), names)
    ax.set_ylim(len(shown) - 0.4, -0.6)
    ax.axvline(0.0, color=ink(), linewidth=0.9, zorder=1)
    ax.grid(axis="x")
    better = direction(shown[0][0].metric)
    axis_label = f"difference in {name}{f' [{unit}]' if unit else ''}"
    ax.set_xlabel(axis_label if better == "neutral" else f"{axis_label}; {better} is better")
    ax.set_title(legible(f"Against {'the baseline of each axis' if is_mixed else against[0]}"))
    sample = "every seed gave the same run" if any(row.num_pairs > 1 for row, *_ in shown) else "one seed"
    has_interval = any(row.method != "none" for row, *_ in shown)
    note(
        ax,
        "circle: mean, line: 95 % interval, dot: one seed" if has_interval else f"{sample}, so no interval",
    )
    return figure


def _baseline_of(row: PairedDifference) -> str:
    """Return the plot label of a comparison's baseline, naming any other sweep axes that are held equal."""
    name = row.baseline_point
    if row.others or not any(map(str.isalpha, name)):
        name = f"{row.axis.rpartition('.')[2]}={name}"
    others = " and ".join(axis.rpartition(".")[2] for axis in row.others)
    return f"{name}, at the same {others}" if others else name


@dataclass(frozen=True, slots=True)
class Curves:
    """The data for plotting a metric against a numeric setting.

    Attributes:
        lines: Each curve's points, sorted by the setting.
        levels: The metric of each variant that lacks the setting.
    """

    lines: Mapping[str, Sequence[tuple[float, Interval]]]
    levels: Mapping[str, Interval]


@styled
def plot_curves(curves: Curves, setting: str, quantity: str, ax: Axes | None = None) -> Figure:
    """Plot a metric against a setting, with dashed horizontal lines for variants that lack the setting.

    The band around a dashed line is that variant's confidence interval.
    """
    figure, ax = place(ax, _WIDTH_IN, 3.0)
    if not curves.lines:
        empty(ax, f"no finished cell has {setting}")
        return figure
    colours = colours_of([*curves.lines, *curves.levels])
    handles: dict[str, Any] = {}
    for number, (name, points) in enumerate(curves.lines.items()):
        places = [place for place, _ in points]
        mean, low, high = np.array([(each.mean, each.low, each.high) for _, each in points]).T
        marker = _MARKERS[number % len(_MARKERS)]
        handles[name] = ax.plot(places, mean, marker=marker, markersize=4, color=colours[name])[0]
        ax.vlines(places, low, high, color=colours[name], linewidth=1.0)
    for name, level in curves.levels.items():
        handles[name] = ax.axhline(level.mean, color=colours[name], linestyle="--", linewidth=1.0)
        if isfinite(level.low):
            ax.axhspan(level.low, level.high, color=colours[name], alpha=0.12, linewidth=0)
    _configure_x_axis(ax, sorted({place for points in curves.lines.values() for place, _ in points}))
    ax.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))
    ax.set(xlabel=legible(setting), ylabel=quantity)
    has_interval = any(isfinite(each.low) for points in curves.lines.values() for _, each in points)
    note(ax, "means with 95 % intervals" if has_interval else "the seeds give no interval")
    if named := {name: handle for name, handle in handles.items() if name}:
        legend_below(figure, list(named.values()), list(named), ax)
    return figure


def _configure_x_axis(ax: Axes, places: Sequence[float]) -> None:
    if places[0] > 0 and places[-1] >= _WIDE_RANGE * places[0]:
        ax.set_xscale("log")
        ax.minorticks_off()
    if len(places) <= _MAX_TICKS:
        ax.set_xticks(places)
    ax.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))


@styled
def plot_staleness(frame: Frame, ax: Axes | Sequence[Axes] | None) -> Figure:
    """Plot throughput against mean and maximum staleness, from `StalenessResult.frame`.

    The first panel labels each point with its staleness bound.
    """
    figure, axes = panels(ax, [3.2], 7.0, num_columns=2)
    for own, (column, label) in zip(axes, _AGES.items(), strict=True):
        for colour, (ahead, rows) in zip(cycle(palette()), frame.groupby("max_batches_ahead"), strict=False):
            rates = rows["trained_tokens_per_s"]
            own.plot(rows[column], rates, marker="o", markersize=4, color=colour, label=f"{ahead:g} ahead")
            if own is axes[0]:
                _label_staleness_bounds(own, rows)
        own.set_xlabel(label)
        own.set_ylim(0, 1.15 * frame["trained_tokens_per_s"].max())
    axes[0].set_ylabel("Trained tokens/s")
    note(axes[0], "points show the staleness bound")
    legend_below(figure, *axes[0].get_legend_handles_labels(), axes[-1])
    return figure


def _label_staleness_bounds(ax: Axes, rows: Frame) -> None:
    """Label each point with its staleness bound.

    Bounds too loose to affect the run give the same point, which gets only the first label.
    """
    place = ["staleness_mean", "trained_tokens_per_s"]
    for age, rate, limit in rows.drop_duplicates(subset=place)[[*place, "max_head_offpolicyness"]].to_numpy():
        text, offset = ("none", (-4, 4)) if limit == inf else (f"{limit:g}", (4, -8))
        optional(
            ax.annotate(
                text, (age, rate), offset, textcoords="offset points", fontsize="small", color=muted()
            )
        )
