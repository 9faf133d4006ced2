# pyright: standard
"""Plots the CDF of turn latency, with the tail in a separate log-scale panel."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogFormatter, NullFormatter

from libra.record.frames import Frame
from libra.results.plots.style import (
    MUTED,
    empty,
    legend_below,
    legible,
    line_styles,
    muted,
    note,
    optional,
    panels,
    place,
    styled,
)

MAX_POINTS = 1_500
"""The maximum number of points per curve. More would be indistinguishable."""


def turn_latencies(turns: Frame) -> npt.NDArray[np.float64]:
    """Return each finished turn's latency in seconds, from becoming ready to its last token.

    A turn is ready once the previous tool call has returned, or its trajectory has started or arrived.
    """
    done = turns["status"] == "finished"
    latency = (turns.loc[done, "finished_s"] - turns.loc[done, "ready_s"]).to_numpy(dtype=np.float64)
    return latency[np.isfinite(latency)]


@styled
def plot_latency_cdf(
    latencies: Mapping[str, npt.NDArray[np.float64]],
    *,
    title: str = "",
    colours: Mapping[str, str] | None = None,
    ax: Axes | None = None,
) -> Figure:
    """Plot the CDF of turn latency in seconds, with one curve per label.

    Without `ax`, a second panel shows the fraction of slower turns on a log scale, down to a single turn. It
    separates distributions that look alike at the median.
    """
    width = 9.0
    if ax is None:
        figure, axes = panels(None, [2.8], width, 2)
    else:
        figure, axes = place(ax, width, 3.4)[0], [ax]
    body, tail = axes[0], axes[1] if len(axes) > 1 else None
    known = {label: np.sort(values) for label, values in latencies.items() if len(values)}
    if not any(values[-1] > 0 for values in known.values()):  # The axis is logarithmic.
        empty(body, "no finished turn took any time" if known else "no finished turn")
        return figure
    handles = []
    for number, ((label, values), (colour, dash)) in enumerate(
        zip(known.items(), line_styles(), strict=False)
    ):
        rank = _ranks(len(values))
        share = (rank + 1) / len(values)
        # Later curves are thinner, so that they do not hide an identical earlier curve.
        style: dict[str, Any] = {
            "color": (colours or {}).get(label, colour),
            "linestyle": dash,
            "linewidth": 1.3 + 0.45 * (len(known) - 1 - number),
        }
        handles += body.plot(values[rank], share, label=label, **style)
        if tail is not None:
            # No turn exceeds the longest, so draw it at 1/n instead of 0.
            tail.plot(values[rank], np.maximum(1.0 - share, 1.0 / len(values)), **style)
    least = min(float(values[values > 0][0]) for values in known.values() if (values > 0).any())
    _axis(body, least)
    body.set_ylim(0.0, 1.02)
    body.set_ylabel("share of turns done within it")
    body.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{100 * value:.0f} %"))
    for percent in (50, 95):
        body.axhline(percent / 100, color=MUTED, linewidth=0.6, linestyle=(0, (4, 4)))
        mark = body.text(
            0.01,
            percent / 100,
            f"p{percent}",
            transform=body.get_yaxis_transform(),
            fontsize="small",
            color=muted(),
            va="top",
        )
        optional(mark)
    body.set_title(legible(title) or "Turn latency")
    if tail is not None:
        _axis(tail, least)
        tail.set_yscale("log")
        tail.set_ylabel("share of turns that took longer")
        tail.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{100 * value:g} %"))
        tail.yaxis.set_minor_formatter(NullFormatter())
        tail.set_title("Tail")
        note(tail, f"{min(map(len, known.values())):,} turns or more a curve")
    if tail is not None or len(known) > 1:
        legend_below(figure, handles, list(known), body)
    return figure


def _ranks(count: int) -> npt.NDArray[np.int64]:
    """Return which of `count` sorted latencies to plot: all of the slowest, and a sample of the rest.

    The sample is evenly spaced, and ends where the slowest `MAX_POINTS // 2` begin.
    """
    if count <= MAX_POINTS:
        return np.arange(count)
    last = np.arange(count - MAX_POINTS // 2, count)
    return np.unique(np.concatenate([np.linspace(0, last[0], MAX_POINTS // 2).astype(np.int64), last]))


def _axis(ax: Axes, least: float) -> None:
    ax.set_xscale("log")
    ax.set_xlim(left=least * 0.8)
    ax.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    ax.xaxis.set_minor_formatter(LogFormatter(labelOnlyBase=False))
    ax.set_xlabel("turn latency, ready to last token [s]")
    ax.grid(which="major")
