# pyright: standard
"""Plots each data source's share, staleness, drops, length and reward."""

from collections.abc import Sequence
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.record.frames import Frame
from libra.results.plots.style import empty, ink, label_rows, note, palette, panels, place, styled
from libra.results.sources import COLUMNS

_PANEL_IN: Final = 3.0


@styled
def plot_sources(sources: Frame, *, ax: Axes | Sequence[Axes] | None = None) -> Figure:
    """Plot one bar chart per metric, with a bar for each data source, and mark the sources' intended shares."""
    shown = [each for each in COLUMNS if each != "intended_share" and sources[each].count()]
    if not shown:
        figure, only = place(ax[0] if isinstance(ax, Sequence) else ax, 9.0, 2.0)
        empty(only, "the run did not train on several sources")
        return figure
    figure, axes = panels(ax, [0.9 + 0.3 * len(sources)], _PANEL_IN * len(shown), len(shown))
    rows = range(len(sources))
    for column, panel in zip(shown, axes, strict=True):
        heading, scale, _ = COLUMNS[column]
        panel.barh(rows, scale * sources[column].fillna(0.0), color=palette()[0], height=0.6)
        label_rows(panel, rows, sources.index)
        panel.set_ylim(len(sources) - 0.4, -0.6)
        panel.set_xlim(left=min(0.0, scale * sources[column].min()))
        panel.set_xlabel(heading)
        panel.grid(axis="x")
    axes[0].set_title("By source")
    if sources["intended_share"].count():
        axes[0].plot(100 * sources["intended_share"], rows, "|", color=ink(), markersize=18, clip_on=False)
        axes[0].set_xlim(0.0, 110 * sources[["intended_share", "trained_share"]].max(axis=None))
        note(axes[0], "line: intended")
    return figure
