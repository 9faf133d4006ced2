# pyright: standard
"""A Gantt chart of the turns on each rollout replica.

A trajectory keeps one lane (a sub-row of its replica) from its first turn there to its last. A gap between its bars
is therefore time off the replica, usually a tool call. Blank space at the end means the replica ran out of work.

Large runs are reduced to every n-th trajectory, some replicas of each TP size, and a time window, as noted on
the figure. Each train step's last trajectory to finish is kept if it is in the window.
"""

from collections.abc import Collection
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.collections import PolyCollection
from matplotlib.colors import Normalize
from matplotlib.figure import Figure
from matplotlib.patches import Patch, Rectangle

from libra.record.frames import Frame
from libra.record.reader import Run
from libra.results.arguments import Colour
from libra.results.plots.label_layout import labels_of
from libra.results.plots.style import (
    IDLE,
    PALETTE,
    PAUSED,
    WAITING,
    empty,
    label_rows,
    legend_below,
    note,
    place,
    styled,
)
from libra.results.steps import stragglers, weight_loads

MAX_BARS: Final = 300
"""The maximum number of bars to draw for one replica."""
MAX_LANES: Final = 16
MAX_REPLICAS: Final = 12
BARS_ACROSS: Final = 250
"""The default time window, in median turn durations. In a longer one, bars would be thinner than a pixel."""
_LANE_IN: Final = 0.062
_GAP: Final = 1.6
MAX_VECTOR_BARS: Final = 2_000
"""The number of bars above which an SVG file embeds them as a single bitmap."""


@dataclass(frozen=True, slots=True)
class GanttSample:
    """The subset of a run that is drawn in a Gantt chart.

    Attributes:
        turns: The selected turns, with an added `lane` column.
        window_s: The start and end of the time window.
        remark: A caption that describes the sampling.
    """

    turns: Frame
    replicas: Frame
    window_s: tuple[float, float]
    remark: str


def sample_turns(
    turns: Frame, replicas: Frame, window_s: tuple[float, float] | None = None, always: Collection[int] = ()
) -> GanttSample:
    """Select as many turns as fit in a Gantt chart, and assign each to a sub-row of its replica.

    Args:
        always: The IDs of trajectories that sampling must keep.
    """
    needed: Frame = turns[turns["trajectory_id"].isin(always)].sort_values("finished_s")
    shown = _sample_replicas(replicas, needed.drop_duplicates("trajectory_id", keep="last")["replica_id"])
    end_s = float(replicas["end_s"].max()) if len(replicas) else 0.0
    known = turns.assign(begin_s=turns["started_s"].fillna(turns["submitted_s"]))
    known = known[known["replica_id"].isin(shown["replica_id"])]
    first, last = window_s or _window(known, end_s)
    known = known[(known["finished_s"] >= first) & (known["submitted_s"] <= last)]
    # Sort by first replica and then by time, so that the sample is spread over both, even with round-robin
    # routing.
    firsts = known.sort_values("submitted_s", kind="stable").drop_duplicates("trajectory_id")
    ids = firsts.sort_values("replica_id", kind="stable")["trajectory_id"].to_numpy()
    stride, kept = 1, known.assign(lane=0)
    while len(ids):
        kept = known[known["trajectory_id"].isin([*ids[::stride], *always])]
        kept = kept.assign(lane=_lanes(kept))
        bars = int(kept[kept["trajectory_id"].isin(ids[::stride])].groupby("replica_id").size().max())
        lanes = int(kept["lane"].max()) + 1
        if (bars <= MAX_BARS and lanes <= MAX_LANES) or stride >= len(ids):
            break
        stride = max(stride + 1, int(stride * max(bars / MAX_BARS, lanes / MAX_LANES)))
    parts = (
        [f"every {_ordinal(stride)} trajectory{', and the stragglers' * bool(len(always))}"]
        if stride > 1
        else []
    )
    if len(shown) < len(replicas):
        parts.append(f"{len(shown)} of {len(replicas)} replicas")
    if first > 0.0 or last < end_s:
        parts.append(f"{first:,.0f} to {last:,.0f} s of {end_s:,.0f} s")
    return GanttSample(kept, shown, (first, last), "; ".join(parts))


def _sample_replicas(replicas: Frame, always: Frame) -> Frame:
    ordered = replicas.sort_values(["tp", "replica_id"], ascending=[False, True], kind="stable")
    if len(ordered) <= MAX_REPLICAS:
        return ordered
    # Pick evenly from the replicas sorted by TP size, and always include the first of each size.
    picked = set(np.linspace(0, len(ordered) - 1, MAX_REPLICAS).astype(int).tolist())
    firsts = ~ordered.duplicated("tp").to_numpy() | np.isin(ordered["replica_id"], always)
    return ordered[[i in picked or bool(firsts[i]) for i in range(len(ordered))]]


def _window(turns: Frame, end_s: float) -> tuple[float, float]:
    """Return the time window to draw: the whole run, or a middle part short enough to show single turns."""
    length = BARS_ACROSS * float((turns["finished_s"] - turns["begin_s"]).median()) if len(turns) else end_s
    if not 0.0 < length < 0.8 * end_s:
        return 0.0, end_s
    middle = end_s / 2
    return middle - length / 2, middle + length / 2


def _lanes(turns: Frame) -> npt.NDArray[np.int64]:
    """Assign each turn a lane (a sub-row of its replica in the chart) so that no bars overlap.

    A trajectory gets the lowest lane that is free for its whole stay on the replica.
    """
    spans = turns.groupby(["replica_id", "trajectory_id"], sort=False).agg(
        begin=("submitted_s", "min"), end=("finished_s", "max")
    )
    lane_of: dict[tuple[int, int], int] = {}
    for replica_id, own in spans.groupby(level=0, sort=False):
        busy: list[tuple[float, int]] = []  # Both are heaps.
        free: list[int] = []
        for (_, trajectory_id), begin, end in sorted(
            zip(own.index, own["begin"], own["end"], strict=True), key=lambda row: (row[1], row[0])
        ):
            while busy and busy[0][0] <= begin:
                heappush(free, heappop(busy)[1])
            lane = heappop(free) if free else len(busy)
            heappush(busy, (end, lane))
            lane_of[int(replica_id), int(trajectory_id)] = lane
    keys = zip(turns["replica_id"], turns["trajectory_id"], strict=True)
    return np.array([lane_of[int(replica), int(trajectory)] for replica, trajectory in keys], dtype=np.int64)


def _ordinal(number: int) -> str:
    ending = "th" if number % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"


@styled
def plot_gantt(
    run: Run, *, colour: Colour = "age", window_s: tuple[float, float] | None = None, ax: Axes | None = None
) -> Figure:
    """Plot a Gantt chart of turns by replica, largest TP size first, with any train steps on top.

    Args:
        colour: `age` colours by seconds since the trajectory started, and `group` by prompt group.
        window_s: The start and end time. The default is the longest window in which single turns are visible.
    """
    turns, trajectories = run.turns, run.trajectories
    train_steps: Frame = run.train_steps
    last = stragglers(trajectories, train_steps)["trajectory_id"].tolist()
    sample = sample_turns(turns, run.replicas, window_s, last)
    bases, height = _lane_offsets(sample)
    trains = len(train_steps) > 0
    trained_s = float(train_steps["finished_s"].max()) if trains else 0.0
    figure, ax = place(ax, 9.5, 1.5 + _LANE_IN * (height + (4 if trains else 0)))
    if not len(sample.turns):
        empty(ax, "no turn in this window")
        return figure
    handles, labels = _draw_turns(figure, ax, sample, trajectories, bases, colour)
    if len(loads := weight_loads(run.event_times)):
        _draw_loads(ax, sample, loads, bases)
        handles.append(Patch(color=PAUSED))
        labels.append("weight load")
    if _draw_absences(ax, sample, bases):
        handles.append(Patch(color=IDLE))
        labels.append("not there")
    if trains:
        _draw_trainer(ax, train_steps)
        handles += [Patch(color=PALETTE[2]), Patch(color=PALETTE[5])]
        labels += ["train step", "publish weights"]
    _decorate(ax, sample, bases, height, trains)
    if window_s is None and sample.window_s[0] == 0.0:  # Colocated replicas end before the last train step.
        ax.set_xlim(right=max(sample.window_s[1], trained_s))
    ax.set_title("Turns by replica")
    colour_note = "a colour per prompt group (they repeat); " if colour == "group" else ""
    note(ax, colour_note + (sample.remark or "all turns"))
    legend_below(figure, handles, labels, ax)
    return figure


def _lane_offsets(sample: GanttSample) -> tuple[dict[int, tuple[float, int]], float]:
    """Return each replica's y offset and number of sub-rows, and the chart's height in sub-rows."""
    most = sample.turns.groupby("replica_id")["lane"].max() if len(sample.turns) else {}
    at, bases = 0.0, {}
    for replica_id in sample.replicas["replica_id"]:
        lanes = max(2, int(most.get(replica_id, 0)) + 1)
        bases[int(replica_id)] = (at, lanes)
        at += lanes + _GAP
    return bases, at


def _boxes(
    start: npt.NDArray[np.float64], end: npt.NDArray[np.float64], low: npt.NDArray[np.float64], height: float
) -> Any:
    """Return the corners of n rectangles as an array of shape (n, 4, 2)."""
    high = low + height
    return np.stack(
        [np.stack(corner, axis=-1) for corner in ((start, low), (end, low), (end, high), (start, high))],
        axis=1,
    )


def _draw_turns(
    figure: Figure,
    ax: Axes,
    sample: GanttSample,
    trajectories: Frame,
    bases: dict[int, tuple[float, int]],
    colour: Colour,
) -> tuple[list[Artist], list[str]]:
    turns = sample.turns
    facts = trajectories.set_index("trajectory_id")
    low = turns["lane"].to_numpy(np.float64) + [bases[int(replica)][0] for replica in turns["replica_id"]]
    submitted, begin, end = (
        turns[name].to_numpy(np.float64) for name in ("submitted_s", "begin_s", "finished_s")
    )
    waits = begin > submitted
    queued = PolyCollection(
        _boxes(submitted, begin, low + 0.25, 0.5)[waits], facecolors=WAITING, linewidths=0
    )
    bars = PolyCollection(_boxes(begin, end, low + 0.08, 0.84), linewidths=0)
    for boxes in (queued, bars):
        boxes.set_rasterized(len(begin) > MAX_VECTOR_BARS)
    handles: list[Artist] = [Patch(color=WAITING)]
    labels = ["waiting for a first step"]
    if colour == "age":
        started = facts["started_s"].reindex(turns["trajectory_id"]).to_numpy(np.float64)
        age = np.clip(np.nan_to_num(submitted - started), 0.0, None)
        norm = Normalize(0.0, float(np.percentile(age, 98)) or 1.0)
        bars.set_array(age)
        bars.set_norm(norm)
        bars.set_cmap("viridis_r")
        bar = figure.colorbar(
            ScalarMappable(norm, "viridis_r"), ax=ax, pad=0.01, fraction=0.025, extend="max"
        )
        bar.set_label("trajectory age [s]")
        labels_of(ax).has_colour_bar = True
        bar.outline.set_visible(False)
    else:
        groups = facts["group_id"].reindex(turns["trajectory_id"]).to_numpy(np.int64)
        colours = [own for own in PALETTE if own not in (WAITING, PAUSED)]
        bars.set_facecolor([colours[int(group) % len(colours)] for group in groups])
    ax.add_collection(queued)
    ax.add_collection(bars)
    return handles, labels


def _draw_loads(ax: Axes, sample: GanttSample, loads: Frame, bases: dict[int, tuple[float, int]]) -> None:
    own = loads[loads["replica_id"].isin(sample.replicas["replica_id"])]
    for load in own.itertuples(index=False):
        low, lanes = bases[int(load.replica_id)]
        ax.add_patch(_box(load.started_s, load.finished_s, low - 0.3, lanes + 0.6, PAUSED, 0.9))


def _draw_absences(ax: Axes, sample: GanttSample, bases: dict[int, tuple[float, int]]) -> bool:
    """Shade the time before each replica started and after it stopped, if long enough to be visible.

    Return whether anything was drawn.
    """
    first, last = sample.window_s
    seen_s, drawn = (last - first) / 200, False
    for replica in sample.replicas.itertuples(index=False):
        low, lanes = bases[int(replica.replica_id)]
        for start_s, end_s in ((first, replica.ready_s), (replica.end_s, last)):
            if end_s - start_s > seen_s:
                ax.add_patch(_box(start_s, end_s, low - 0.3, lanes + 0.6, IDLE, 0.5))
                drawn = True
    return drawn


def _draw_trainer(ax: Axes, steps: Frame) -> None:
    for step in steps.itertuples(index=False):
        ax.add_patch(_box(step.started_s, step.finished_s, -4.0, 1.8, PALETTE[2], 1.0))
        if step.publish_finished_s == step.publish_finished_s:
            ax.add_patch(_box(step.publish_started_s, step.publish_finished_s, -4.0, 1.8, PALETTE[5], 1.0))


def _decorate(
    ax: Axes, sample: GanttSample, bases: dict[int, tuple[float, int]], height: float, trains: bool
) -> None:
    ticks, names = ([-3.1], ["trainer"]) if trains else ([], [])
    tp_sizes = dict(zip(sample.replicas["replica_id"], sample.replicas["tp"], strict=True))
    for number, (replica_id, (low, lanes)) in enumerate(bases.items()):
        ticks.append(low + lanes / 2)
        names.append(f"replica {replica_id}, TP {tp_sizes[replica_id]}")
        if number % 2 == 0:
            ax.axhspan(
                low - _GAP / 2, low + lanes + _GAP / 2, color="grey", alpha=0.09, zorder=0, linewidth=0
            )
    label_rows(ax, ticks, names)
    ax.set_ylim(height - _GAP / 2, -5.0 if trains else -_GAP / 2)
    ax.set_xlim(*sample.window_s)
    ax.set_xlabel("time [s]")


def _box(start_s: float, end_s: float, low: float, height: float, colour: str, alpha: float) -> Rectangle:
    return Rectangle((start_s, low), end_s - start_s, height, facecolor=colour, alpha=alpha, linewidth=0)
