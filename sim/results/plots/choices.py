# pyright: standard
"""Plots the throughput and total GPU-hours of the configurations that a search found."""

from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.results.plots.style import ink, label_rows, legend_below, muted, palette, panels, styled


@styled
def plot_choices(choices: Sequence[Mapping[str, Any]], ax: Axes | Sequence[Axes] | None) -> Figure:
    """Plot bars of throughput and GPU-hours for each configuration that a search found.

    Whiskers show the uncertainty of the gain over the first configuration: from the cost model if known, or
    else from the seeds.
    """
    figure, (speed, cost) = panels(ax, [1.0 + 0.26 * len(choices)], 8.0, num_columns=2)
    places = range(len(choices))
    colours = [palette()[0] if "file" in row else muted() for row in choices]
    speed.barh(places, [row["tokens_per_s"] for row in choices], color=colours)
    cost.barh(places, [row["gpu_hours"] for row in choices], color=colours)
    whiskers: dict[str, Any] = {}
    for place, row in enumerate(choices):
        prefix = "cost_" if "cost_low_percent" in row else ""
        if f"{prefix}low_percent" in row:
            gains = (max(-100, row[f"{prefix}{end}_percent"]) for end in ("low", "high"))
            ends = [choices[0]["tokens_per_s"] * (1 + gain / 100) for gain in gains]
            name, style = ("range of the gain", "-") if prefix else ("95 % interval over seeds", ":")
            (whiskers[name],) = speed.plot(ends, [place, place], style, color=ink(), marker="|", linewidth=1)
    label_rows(speed, places, [row["choice"] for row in choices])
    cost.set_yticks([])
    for each in (speed, cost):
        each.set_ylim(len(choices) - 0.5, -0.5)
        each.grid(False, axis="y")
    speed.set_xlabel("Trained tokens/s")
    cost.set_xlabel("GPU-hours of the job")
    if whiskers:
        legend_below(figure, list(whiskers.values()), list(whiskers), cost)
    return figure
