# pyright: standard
"""Draws the picture of the search on `coding_agent`, in words that a newcomer knows."""

from typing import Any, Final

from matplotlib.figure import Figure
from matplotlib.patches import Patch

from benchmarks.publishing.store import Result
from libra.results.plots import style

_CAUSE: Final = "replicas 2 x TP 4 instead of 4 x TP 2"
_LABELS: Final = {
    "as given": "Before the search",
    "no mechanisms": "Larger replicas",
    "winner": "Winner: larger replicas, and streaming",
    "fewer GPUs": "On-policy, on {GPUs} GPUs",
    "1 batch ahead": "Asynchronous, 1 batch ahead",
    "2 batches ahead": "Asynchronous, 2 batches ahead",
    "2 batches ahead, fewer GPUs": "2 batches ahead, on {GPUs} GPUs",
}
_PANELS: Final = {
    "tokens/s": "Trained output tokens per second",
    "GPU-hours": "GPU-hours of four train steps",
}


@style.house_style
def draw(search: Result) -> Figure:
    """Draw a bar for each choice of the search. Raises ValueError if the labels no longer describe them."""
    head, *cells = search.tables["choices"]
    by_choice = {each[0]: dict(zip(head, each, strict=True)) for each in cells}
    if search.values["main_change"] != _CAUSE or by_choice.keys() != _LABELS.keys():
        raise ValueError(f"the search has another answer; rewrite the labels in {__file__}, and its study")
    rows = [by_choice[name] for name in _LABELS]
    colours = {
        "Baseline": style.muted(),
        "On-policy": style.palette()[0],
        "Off-policy": style.palette()[1],
    }

    figure = Figure(figsize=(9.0, 3.5), layout="constrained")
    panels: Any = figure.subplots(ncols=len(_PANELS), sharey=True)
    for ax, (column, title) in zip(panels, _PANELS.items(), strict=True):
        lengths = [float(row[column].replace(",", "")) for row in rows]
        bars = ax.barh(range(len(rows)), lengths, color=[colours[_kind(row)] for row in rows])
        ax.bar_label(bars, [row[column] for row in rows], padding=3)
        ax.set(title=title, xticks=[], xlim=(0, 1.2 * max(lengths)))
        ax.grid(False)
        ax.spines[["top", "right", "bottom"]].set_visible(False)
    panels[0].set_yticks(range(len(rows)), [_LABELS[row["choice"]].format_map(row) for row in rows])
    panels[0].invert_yaxis()
    handles = [Patch(color=colour, label=kind) for kind, colour in colours.items()]
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles), frameon=False)
    figure.suptitle("A coding agent with Qwen3-8B on up to 8 H100, simulated; three to five seeds")
    return figure


def _kind(row: dict[str, str]) -> str:
    if row["choice"] == "as given":
        return "Baseline"
    return "Off-policy" if float(row["age"]) > 0 else "On-policy"
