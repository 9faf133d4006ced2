# pyright: standard
"""Plots a metric against a numeric setting, with confidence intervals."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Any, Final

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from libra.results.plots import style
from libra.results.plots.fonts import legible
from sim.results.stats import Interval

_WIDTH_IN: Final = 6.0
_MARKERS: Final = "os^Dv"
_WIDE_RANGE: Final = 8.0
"""The ratio of largest to smallest value at which the axis becomes logarithmic."""
_MAX_TICKS: Final = 8


@dataclass(frozen=True, slots=True)
class Curves:
    """The data for plotting a metric against a numeric setting.

    Attributes:
        lines: Each curve's points, sorted by the setting.
        levels: The metric of each variant that lacks the setting.
    """

    lines: Mapping[str, Sequence[tuple[float, Interval]]]
    levels: Mapping[str, Interval]


@style.styled
def plot_curves(curves: Curves, setting: str, quantity: str, ax: Axes | None = None) -> Figure:
    """Plot a metric against a setting, with dashed horizontal lines for variants that lack the setting.

    The band around a dashed line is that variant's confidence interval.
    """
    figure, ax = style.place(ax, _WIDTH_IN, 3.0)
    if not curves.lines:
        style.empty(ax, f"no finished cell has {setting}")
        return figure
    colours = style.colours_of([*curves.lines, *curves.levels])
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
    style.note(ax, "means with 95 % intervals" if has_interval else "the seeds give no interval")
    if named := {name: handle for name, handle in handles.items() if name}:
        style.legend_below(figure, list(named.values()), list(named), _WIDTH_IN, ax)
    return figure


def _configure_x_axis(ax: Axes, places: Sequence[float]) -> None:
    if places[0] > 0 and places[-1] >= _WIDE_RANGE * places[0]:
        ax.set_xscale("log")
        ax.minorticks_off()
    if len(places) <= _MAX_TICKS:
        ax.set_xticks(places)
    ax.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))
