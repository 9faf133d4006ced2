"""Plots a real run's learning curves by train step."""

from collections.abc import Mapping, Sequence
from math import nan
from typing import Any, Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, PercentFormatter

from libra.record.learning import REWARD, TRUNCATED, Metric, curve_of, metrics_of
from libra.results.plots.style import (
    PALETTE,
    house_style,
    legend_below,
    new_chart,
    num_side_by_side,
    place,
    styled,
)

_WIDTH_IN: Final = 9.5
_PANEL_IN: Final = (3.5, 2.1)
_MAX_PANELS_PER_SOURCE: Final = 12
"""The maximum number of panels for reward components, and separately for values that reward functions log."""
_MAX_MARKED_POINTS: Final = 60
_MARKERS: Final = "os^Dv"

_Rows = Sequence[Mapping[str, Any]]


@styled
def plot_learning(steps: Sequence[Mapping[str, Any]], evaluations: Sequence[Mapping[str, Any]]) -> Figure:
    """Plot learning curves from `steps.jsonl` and `eval.jsonl` rows, one panel per recorded metric."""
    metrics = plotted_metrics(steps, evaluations)
    num_columns = num_side_by_side(None, _WIDTH_IN, min(3, len(metrics)))
    num_rows = -(-len(metrics) // num_columns)
    figure = new_chart(_WIDTH_IN, 0.6 + 2.4 * num_rows)
    for number, metric in enumerate(metrics, 1):
        _, ax = place(figure.add_subplot(num_rows, num_columns, number), *_PANEL_IN)
        _draw(ax, metric, steps, evaluations)
    legend_below(figure, *figure.axes[0].get_legend_handles_labels())
    return figure


def plotted_metrics(steps: _Rows, evaluations: _Rows) -> list[Metric]:
    metrics = metrics_of([*steps, *evaluations])
    named = ([each for each in metrics if each.source == source] for source in ("reward_parts", "logged"))
    surplus = {metric for group in named for metric in group[_MAX_PANELS_PER_SOURCE:]}
    return [metric for metric in metrics if metric not in surplus]


@house_style
@styled
def plot_panel(metric: Metric, steps: _Rows, evaluations: _Rows) -> Figure:
    """Plot one metric's learning curve, sized for a phone screen.

    Fixed margins align the panels and avoid the cost of automatic layout.
    """
    figure = new_chart(*_PANEL_IN)
    figure.set_layout_engine("none")
    ax = figure.add_axes((0.19, 0.2, 0.78, 0.66))
    _draw(ax, metric, steps, evaluations)
    if metric is REWARD and evaluations:
        ax.legend()
    return figure


def _draw(ax: Axes, metric: Metric, steps: _Rows, evaluations: _Rows) -> None:
    series = [("training", steps, PALETTE[0], ".-")]
    for index, curve in enumerate(dict.fromkeys(map(curve_of, evaluations))):
        label = f"evaluation, curve {curve}" if index else "evaluation"
        rows = [row for row in evaluations if curve_of(row) == curve]
        series.append((label, rows, PALETTE[4], f"{_MARKERS[index % len(_MARKERS)]}--"))
    for label, rows, colour, style in series:
        values = [metric.of(row) for row in rows]
        if all(value is None for value in values):
            continue
        x, y = [row["version"] for row in rows], [nan if value is None else value for value in values]
        # An isolated value has no line, so it needs a marker.
        is_marked = len(rows) <= _MAX_MARKED_POINTS or None in values
        ax.plot(x, y, style, color=colour, label=label, linewidth=1.2, markersize=4 * is_marked)
        if metric is REWARD and rows is not steps:
            ax.errorbar(x, y, [row.get("reward_stderr", 0) for row in rows], fmt="none", color=colour)
    title = ax.set_title(metric.title)
    title.set_fontsize(float(title.get_fontsize()) * min(1.0, 30 / max(1, len(metric.title))))
    versions = [row["version"] for row in (*steps, *evaluations)]
    margin = max(0.1, 0.04 * (max(versions) - min(versions)))
    ax.set_xlim(min(versions) - margin, max(versions) + margin)
    ax.set_xlabel("train step")
    ax.xaxis.set_major_locator(MaxNLocator(6, integer=True, steps=[1, 2, 5, 10], min_n_ticks=1))
    ax.grid(axis="y")
    if metric.spec.endswith("%"):
        top = 1.0 if metric is TRUNCATED else max(0.01, ax.dataLim.y1)
        ax.set_ylim(-0.03 * top, 1.03 * top)
        ax.yaxis.set_major_formatter(PercentFormatter(1))
        return
    if metric is not REWARD and metric.source in ("row", "figures"):
        ax.set_ylim(0, 1.08 * max(ax.dataLim.y1, 0.0) or 1.0)
    ax.yaxis.set_major_formatter("{x:g}")
