# pyright: standard
"""Plots throughput against the staleness of the trained samples."""

from collections.abc import Sequence
from itertools import cycle
from math import inf
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.record.frames import Frame
from libra.results.plots.style import (
    legend_below,
    muted,
    note,
    optional,
    palette,
    panels,
    styled,
)

_AGES: Final = {"staleness_mean": "Mean age [train steps]", "staleness_max": "Oldest age [train steps]"}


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
    legend_below(figure, *axes[0].get_legend_handles_labels(), 7.0, axes[-1])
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
