"""Plots each variant's paired difference from the baseline, with its interval and per-seed values."""

from collections.abc import Sequence
from math import isfinite

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.results.plots.fonts import legible
from libra.results.plots.style import (
    beside,
    empty,
    ink,
    label_rows,
    muted,
    note,
    place,
    styled,
)
from sim.results.stats import DECIDED, Floats, PairedDifference, direction


@styled
def plot_differences(
    rows: Sequence[PairedDifference],
    seeds: Sequence[Floats],
    colours: Sequence[str],
    name: str,
    *,
    unit: str = "",
    scale: float = 1.0,
    ax: Axes | None = None,
    remarks: Sequence[str] = (),
) -> Figure:
    """Plot each variant's difference from the baseline: its mean, confidence interval and seeds.

    Differences are percentages of the baseline's mean. If a baseline is 0, they are multiplied by `scale` and
    shown in `unit`.

    Args:
        seeds: Each row's per-seed differences.
        remarks: Text to show under each row's verdict.
    """
    shown = [
        each
        for each in zip(rows, seeds, colours, remarks or [""] * len(rows), strict=True)
        if each[0].num_pairs
    ]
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
    """Name a row's baseline, which shares the row's place on the other axes."""
    name = row.baseline_point
    if row.others or not any(map(str.isalpha, name)):
        name = f"{row.axis.rpartition('.')[2]}={name}"
    others = " and ".join(axis.rpartition(".")[2] for axis in row.others)
    return f"{name}, at the same {others}" if others else name
