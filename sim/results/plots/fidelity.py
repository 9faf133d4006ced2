"""Plots measured against simulated turn latency."""

import numpy as np
import numpy.typing as npt
from matplotlib.figure import Figure
from matplotlib.ticker import LogFormatter

from libra.results.plots.style import MUTED, PALETTE, empty, note, place, styled


@styled
def plot_measured_simulated(
    measured_s: npt.NDArray[np.float64],
    simulated_s: npt.NDArray[np.float64],
    *,
    title: str = "",
) -> Figure:
    """Plot each turn's simulated against measured latency, in seconds on log axes.

    The diagonal marks equality, with a 10 % band. Individual turns scatter because each turn's timing affects
    later ones, amplifying small differences. Only the overall distribution must match.
    """
    figure, ax = place(None, 5.4, 5.0)
    both = np.isfinite(measured_s) & np.isfinite(simulated_s) & (measured_s > 0) & (simulated_s > 0)
    if not both.any():
        empty(ax, "no turn ran in both runs")
        return figure
    measured_s, simulated_s = measured_s[both], simulated_s[both]
    low = float(min(measured_s.min(), simulated_s.min())) / 1.2
    high = float(max(measured_s.max(), simulated_s.max())) * 1.2
    line = np.array([low, high])
    ax.fill_between(line, line / 1.1, line * 1.1, color="#D9D9D9", linewidth=0)
    ax.plot(line, line, color=MUTED, linewidth=0.8)
    ax.plot(measured_s, simulated_s, ".", color=PALETTE[0], markersize=3, alpha=0.5)
    ax.set_xscale("log")
    ax.set_yscale("log")
    for axis in (ax.xaxis, ax.yaxis):
        axis.set_major_formatter("{x:g}")
        axis.set_minor_formatter(LogFormatter(labelOnlyBase=False))
    ax.set_xlim(low, high)
    ax.set_ylim(low, high)
    ax.set_aspect("equal")
    ax.set_xlabel("measured turn latency (s)")
    ax.set_ylabel("simulated turn latency (s)")
    ax.set_title(title or "Measured and simulated turns")
    note(ax, f"{len(measured_s):,} turns")
    return figure
