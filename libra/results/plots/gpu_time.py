# pyright: standard
"""Plots GPU time by activity, as one stacked bar for each run or sweep variant."""

from typing import Final

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.record.frames import Frame
from libra.results.plots.style import (
    PALETTE,
    PAUSED,
    RUNNING,
    beside,
    empty,
    label_rows,
    legend_below,
    note,
    optional,
    place,
    styled,
)

_COLOURS: Final = {
    "training": (PALETTE[2], "white"),
    "decode": (RUNNING, "white"),
    "generation": (RUNNING, "white"),
    "prefill": (PALETTE[5], "black"),
    "recompute": (PALETTE[4], "white"),
    "trainer waiting": ("#9A9A9A", "black"),
    "replicas waiting": ("#CFCFCF", "black"),
    "weight sync": (PAUSED, "black"),
    "transitions": (PALETTE[1], "black"),
    "unassigned": ("#4D4D4D", "white"),
}
"""The fill and text colour of each activity. Training, generation and weight loads match the other plots."""
_LABELLED_SHARE: Final = 0.05


@styled
def plot_gpu_time(
    frame: Frame, unit: str = "GPU-s", unit_s: float = 1.0, *, ax: Axes | None = None
) -> Figure:
    """Plot GPU time by activity, as one stacked bar for each row of `frame`.

    Args:
        frame: GPU seconds by variant and activity, as from `SweepResult.gpu_time`.
        unit_s: The length of the display unit `unit`, in GPU seconds.
    """
    width = 9.0
    figure, ax = place(ax, width, 1.55 + 0.38 * max(1, len(frame)))
    if frame.empty:
        empty(ax, "the records do not say who had the GPUs")
        return figure
    values = frame / unit_s
    totals = values.sum(axis=1).to_numpy()
    left, positions, handles = np.zeros(len(frame)), np.arange(len(frame)), []
    for part in values.columns:
        fill, ink = _COLOURS[part]
        lengths = values[part].to_numpy()
        handles.append(ax.barh(positions, lengths, left=left, height=0.72, color=fill, linewidth=0))
        for at in np.flatnonzero(lengths >= _LABELLED_SHARE * totals.max()).tolist():
            text = f"{100 * lengths[at] / totals[at]:.0f} %"
            span = (float(left[at]), float(left[at] + lengths[at]))
            optional(
                ax.text(sum(span) / 2, at, text, ha="center", va="center", color=ink, fontsize="small"), span
            )
        left = left + lengths
    for at, total in enumerate(totals):
        beside(ax, at, f"{total:,.1f}")
    label_rows(ax, positions.tolist(), map(str, frame.index))
    ax.set_ylim(len(frame) - 0.45, -0.55)
    ax.set_xlim(0.0, totals.max())
    ax.set_xlabel(f"GPU time of the whole cluster [{unit}]")
    ax.set_title("Where the GPU time went")
    note(ax, "%: share of the bar")
    legend_below(figure, handles, list(values.columns), width, ax)
    return figure
