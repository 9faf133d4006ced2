# pyright: standard
"""Draws the shipped results of the benchmark as one table of colours, for the manual."""

from math import isnan, log2
from typing import Any, Final

import numpy as np
from matplotlib.figure import Figure

from libra.results.plots.style import house_style
from sim.benchmarking import suite

_FULL_COLOUR: Final = 1.5
"""A cell's colour is strongest at this ratio, and at its inverse."""
_TICKS: Final = (0.67, 0.8, 1.0, 1.25, 1.5)


@house_style
def draw(frame: Any) -> Figure:
    """Draw each ranked method's throughput over that of the default policies in the same scenario."""
    ranked = frame[frame["is_ranked"] & frame["speedup"].notna()]
    scenarios = list(dict.fromkeys(ranked["scenario"]))
    speedups = ranked.pivot(index="method", columns="scenario", values="speedup")[scenarios]
    ratios = (speedups / speedups.loc[suite.DEFAULTS]).drop(suite.DEFAULTS)
    ratios = ratios.loc[np.log(ratios).mean(axis="columns").sort_values(ascending=False).index]
    rows = ranked.set_index(["method", "scenario"])

    figure = Figure(figsize=(10.5, 2.0 + 0.3 * len(ratios)), layout="constrained")
    ax = figure.subplots()
    limit = log2(_FULL_COLOUR)
    cells = ax.imshow(np.log2(ratios), cmap="RdBu", vmin=-limit, vmax=limit, aspect="auto")
    for place, (method, own) in enumerate(ratios.iterrows()):
        for column, (scenario, ratio) in enumerate(own.items()):
            if not isnan(ratio):
                _write_cell(ax, (column, place), ratio, rows.loc[method, scenario])

    ax.set_xticks(range(len(scenarios)), scenarios, rotation=35, ha="left", rotation_mode="anchor")
    ax.set_yticks(range(len(ratios)), ratios.index)
    ax.tick_params(top=False, bottom=False, left=False, labeltop=True, labelbottom=False)
    ax.grid(False)
    ax.spines[:].set_visible(False)
    ax.set_xlabel(
        "*: trained on other data.  †: knows the future, or has a setup of its own.  Blank: not ranked here."
    )
    bar = figure.colorbar(cells, ax=ax, shrink=0.6, extend="both")
    bar.set_label("Simulated throughput over the default policies")
    bar.set_ticks([log2(each) for each in _TICKS], labels=[f"{each:.2f}" for each in _TICKS])
    return figure


def _write_cell(ax: Any, place: tuple[int, int], ratio: float, row: Any) -> None:
    marks = "" if row["is_undistorted"] else "*"
    if row["is_oracle"] or row["changes_setup"]:
        marks += "†"
    is_dark = abs(log2(ratio)) > 0.6 * log2(_FULL_COLOUR)
    colour = "white" if is_dark else "black"
    ax.text(*place, f"{ratio:.2f}{marks}", ha="center", va="center", fontsize=8.5, color=colour)
