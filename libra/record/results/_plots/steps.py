# pyright: standard
"""Plots the train steps of one or more runs on one time axis, each with the straggler that ended its rollout."""

from collections.abc import Mapping
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from libra.record.frames import Frame
from libra.record.results._plots.fonts import legible
from libra.record.results._plots.style import PALETTE, empty, legend_below, new_chart, note, styled

_MAX_STEPS: Final = 12
_WIDTH_IN: Final = 9.5
_COLOURS: Final = {
    "until 90 % of the batch has finished": PALETTE[5],
    "the last 10 %": PALETTE[1],
    "the straggler": PALETTE[6],
    "train step": PALETTE[2],
}


@styled
def plot_steps(runs: Mapping[str, Frame]) -> Figure:
    """Draw a panel for each run, by its title and its `stragglers` table."""
    heights = [0.6 + 0.24 * max(2, min(len(steps), _MAX_STEPS)) for steps in runs.values()]
    figure = new_chart(_WIDTH_IN, 0.8 + sum(heights))
    axes = figure.subplots(len(runs), sharex=True, squeeze=False, height_ratios=heights)[:, 0]
    for ax, (title, steps) in zip(axes, runs.items(), strict=True):
        ax.set_title(legible(title))
        if steps.empty:
            empty(ax, "no trajectory finished")
            continue
        _draw(ax, steps.head(_MAX_STEPS))
        if len(steps) > _MAX_STEPS:
            note(ax, f"the first {_MAX_STEPS} of {len(steps):,} steps")
    axes[-1].set_xlim(left=0.0)
    axes[-1].set_xlabel("time [s]")
    legend_below(figure, [Patch(color=colour) for colour in _COLOURS.values()], list(_COLOURS), _WIDTH_IN)
    return figure


def _draw(ax: Axes, steps: Frame) -> None:
    rows = range(len(steps))
    spans = (
        ("batch_started_s", "batch_p90_s", 0.7),
        ("batch_p90_s", "finished_s", 0.7),
        ("started_s", "finished_s", 0.12),
        ("train_started_s", "train_finished_s", 0.7),
    )
    for (begin, end, height), colour in zip(spans, _COLOURS.values(), strict=True):
        ax.barh(rows, (steps[end] - steps[begin]).fillna(0.0), height, steps[begin].fillna(0.0), color=colour)
    for row, step in enumerate(steps.itertuples()):
        text = f"{step.output_tokens:,} tokens (median {step.batch_median_tokens:,.0f})"
        ax.text(1.01, row, text, transform=ax.get_yaxis_transform(), va="center", fontsize=8)
    ax.set_yticks(rows, [f"step {step}" if step else "rollout" for step in steps.index])
    ax.tick_params(axis="y", length=0)
    ax.set_ylim(len(steps) - 0.4, -0.6)
    ax.grid(axis="x")
