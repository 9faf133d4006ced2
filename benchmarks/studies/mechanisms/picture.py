"""Turns throughputs into ratios to each job's first row, and draws them."""

from math import ceil
from typing import Any, Final

import pandas as pd
from matplotlib.figure import Figure

from libra.results.plots.style import new_chart, styled
from sim.results.stats import difference_of_pairs

_COLUMNS: Final = 3
_LOSS, _TIE, _GAIN = "#D55E00", "#555555", "#0072B2"


def ratios(table: pd.DataFrame) -> pd.DataFrame:
    """Return each row's throughput over its job's baseline, with the 95 % interval of their paired differences."""
    found: list[tuple[Any, Any, float, float, float]] = []
    for job, rows in table.groupby("job", sort=False):
        by_seed = rows.pivot(index="seed", columns="setup", values="throughput")
        baseline, *others = rows["setup"].unique().tolist()
        for setup in others:
            pairs = difference_of_pairs(by_seed[baseline].to_numpy(), by_seed[setup].to_numpy(), "higher")
            ratio, low, high = (1 + pairs[f"{each}_percent"] / 100 for each in ("relative", "low", "high"))
            found.append((job, setup, ratio, low, high))
    return pd.DataFrame(found, columns=["job", "setup", "ratio", "low", "high"])


@styled
def draw(table: pd.DataFrame) -> Figure:
    """Return a panel for each job, on one scale."""
    jobs = list(ratios(table).groupby("job", sort=False))
    num_columns = min(_COLUMNS, len(jobs))
    num_rows = ceil(len(jobs) / num_columns)
    figure = new_chart(4.2 * num_columns, 2.6 * num_rows)
    axes = figure.subplots(num_rows, num_columns, sharex=True, squeeze=False).ravel()
    for ax, (job, rows) in zip(axes, jobs, strict=False):
        baseline = table.loc[table["job"] == job, "setup"].iloc[0]
        _panel(ax, rows)
        ax.set_title(str(job), loc="left", fontweight="bold", fontsize=10)
        ax.set_xlabel(f"Throughput ({baseline.lower()} = 1)")
    for ax in axes[len(jobs) :]:
        ax.set_visible(False)
    return figure


def _panel(ax: Any, rows: pd.DataFrame) -> None:
    ax.axvline(1.0, color="black", linewidth=0.8)
    for place, (ratio, low, high) in enumerate(rows[["ratio", "low", "high"]].to_numpy().tolist()):
        colour = _GAIN if low > 1 else _LOSS if high < 1 else _TIE
        ax.plot([low, high], [place, place], color=colour, linewidth=2)
        ax.plot(ratio, place, "o", color=colour)
        ax.annotate(
            f"{ratio:.2f}", (1.0, place), xycoords=("axes fraction", "data"), va="center", color=colour
        )
    ax.set_yticks(range(len(rows)), rows["setup"].tolist())
    ax.set_ylim(len(rows) - 0.5, -0.5)
    ax.tick_params(labelbottom=True)
    ax.spines[["top", "right"]].set_visible(False)
