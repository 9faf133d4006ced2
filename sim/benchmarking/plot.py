"""The benchmark's plot, with one panel per scenario and one row per method."""

from collections.abc import Collection
from math import ceil
from typing import Any, Final

import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from libra.record.frames import Frame
from libra.results.plots import style
from sim.benchmarking.suite import BASELINE

_WIDTH_IN: Final = 10.5
_COMPARED, _EXCLUDED, _OWN = style.PALETTE[0], style.PALETTE[4], style.PALETTE[2]


@style.styled
def plot_ratios(frame: Frame, axes: Any = None, own: Collection[str] = ()) -> Figure:
    """Plot the speedups in `BenchmarkResult.frame`, with each scenario's fastest method on top.

    Args:
        own: The user's methods, which are highlighted.
    """
    parts = list(frame.groupby("scenario", sort=False))
    num_columns = style.num_side_by_side(axes, _WIDTH_IN, min(3, len(parts)))
    num_rows = ceil(len(parts) / num_columns)
    most_methods = max(part["speedup"].count() for _, part in parts)
    heights_in = [0.9 + 0.19 * most_methods] * num_rows
    if np.size(axes) > 1:  # The caller has laid out a panel for each scenario.
        heights_in, num_columns = [1.0] * len(parts), 1
    figure, panels = style.panels(axes, heights_in, _WIDTH_IN, num_columns)
    for spare in panels[len(parts) :]:
        spare.remove()
    for ax, (scenario, part) in zip(panels, parts, strict=False):
        _panel(ax, part.dropna(subset="speedup").sort_values("speedup").to_dict("records"), own)
        ax.set(title=str(scenario), xlabel=f"Throughput over {BASELINE}")
    handles = [
        Line2D([], [], marker="o", color=_COMPARED),
        Line2D([], [], marker="o", color=_EXCLUDED, fillstyle="none"),
    ]
    labels = ["Compared, with its 95 % interval", "Not compared, for the reason given"]
    if own:
        handles.append(Line2D([], [], marker="D", color=_OWN))
        labels.append("Your method")
    style.legend_below(figure, handles, labels, panels[len(parts) - 1])
    return figure


def _panel(ax: Any, rows: list[dict[Any, Any]], own: Collection[str]) -> None:
    ax.axvline(1, color=style.IDLE, linewidth=1)
    labels: list[str] = []
    for place, row in enumerate(rows):
        why = _exclusion_reason(row)
        colour, marker = (_OWN, "D") if row["method"] in own else (_EXCLUDED if why else _COMPARED, "o")
        ax.hlines(place, row["speedup_low"], row["speedup_high"], color=colour, linewidth=1.2)
        ax.plot(
            row["speedup"], place, marker, color=colour, fillstyle="none" if why else "full", markersize=5
        )
        labels.append(f"{row['method']} ({why})" if why else row["method"])
    style.label_rows(ax, range(len(rows)), labels)
    for row, name in zip(rows, ax.get_yticklabels(), strict=True):
        if row["method"] in own:
            name.set_fontweight("bold")
    ax.set_ylim(-0.7, max(1, len(rows)) - 0.3)


def _exclusion_reason(row: dict[Any, Any]) -> str:
    if not row["is_ranked"]:
        return "not ranked"
    if row["is_oracle"]:
        return "oracle"
    if row["changes_setup"]:
        return "own setup"
    if row["is_undistorted"]:
        return ""
    return "sorted" if row["is_sorted"] else f"{100 * row['distortion']:.0f} % other data"
