# pyright: standard
"""Plots what determined a run's duration: replica load, trainer activity and each step's straggler.

All runs in a figure share the time axis and the load scale.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from textwrap import shorten
from typing import Any, Final, Literal

import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from libra.record.frames import MOVE_COLUMNS, Frame, moves
from libra.record.reader import Run
from libra.results.arguments import check_window
from libra.results.plots import style
from libra.results.plots.style import MUTED, PALETTE, legible
from libra.results.plots.utilisation import Floats, time_mean
from libra.results.steps import outages, stragglers, weight_loads, without_numbers

_MAX_REPLICA_ROWS: Final = 16
"""The maximum number of replica rows. Beyond it, several replicas are averaged into one row."""
_VISIBLE_SHARE: Final = 0.02
"""The minimum fraction of time for which a row of waiting trajectories must be nonempty to be drawn."""

_WIDTH_IN: Final = 9.5
_NUM_BINS: Final = 900
_MAX_LABELLED_STEPS: Final = 12
"""The maximum number of visible steps for which step numbers and straggler lengths are labelled."""
_HEIGHT: Final = 0.86
"""The height of a full row. Row n spans y = n to n + 1, and row 0 is the trainer."""
_LINE: Final = 0.2
"""The height of the straggler's line above the bottom of its row."""
_FILLS: Final = {"replica": PALETTE[5], "router": PALETTE[3], "slots": PALETTE[1], "environment": "#B5A36A"}
_IDLE: Final = "#FBD9A5"
_TRAINER: Final = {
    "train step": PALETTE[2],
    "gradients ahead of the step": "#93D8BF",
    "weight sync": PALETTE[0],
    "resizing": MUTED,
}
_MOVE_COLOURS: Final = (PALETTE[4], "#7B3294", "#8C6D1F")
"""The colours for the most frequent migration reasons. Other migrations are grey."""

_ABOVE: Final[Any] = {"ha": "right", "va": "bottom"}
_SPAN: Final = ["started_s", "finished_s"]

_Legend = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the load timeline plot, with a value for each time bin.

    Attributes:
        count: The mean number of requests or trajectories.
        idle: The fraction of the bin spent idle.
        loading: The fraction of the bin spent loading weights.
    """

    kind: Literal["replica", "router", "slots", "environment"]
    label: str
    count: Floats
    replica_ids: tuple[int, ...] = ()
    idle: Floats = field(default_factory=lambda: np.zeros(0))
    loading: Floats = field(default_factory=lambda: np.zeros(0))


def replica_rows(run: Run, edges: Floats) -> list[Row]:
    """Return each replica's load over time, largest TP size first.

    If there are too many replicas, each row is the mean of several.
    """
    replicas = run.replicas.sort_values(["tp", "replica_id"], ascending=[False, True])
    turns = dict(iter(run.turns[["replica_id", "submitted_s", "finished_s"]].groupby("replica_id")))
    loads, away = weight_loads(run.event_times), outages(run.event_times)
    rows: list[Row] = []
    for places in np.array_split(np.arange(len(replicas)), min(len(replicas), _MAX_REPLICA_ROWS) or 1):
        members = replicas.iloc[places]
        if len(members):
            parts = [
                _replica_series(each, turns.get(each.replica_id, run.turns.iloc[:0]), loads, away, edges)
                for each in members.itertuples()
            ]
            count, idle, loading = np.mean(parts, axis=0)
            rows.append(Row("replica", _label(members), count, tuple(members["replica_id"]), idle, loading))
    return rows


def waiting_rows(run: Run, edges: Floats) -> list[Row]:
    """Return three time series that count the trajectories which are not on a replica.

    They count those waiting for a replica, those queued by a concurrency limit, and those in a tool call or
    environment startup.
    """
    turns: Frame = run.turns
    started: Frame = run.trajectories.dropna(subset="started_s")
    called_s = turns["finished_s"].to_numpy(np.float64)
    in_slot_s = called_s + np.nan_to_num(turns["slot_wait_s"].to_numpy(np.float64))
    begins = np.concatenate([in_slot_s, started["started_s"]])
    lasts = np.concatenate([turns["tool_latency_s"], started["start_latency_s"]])
    ends = begins + np.nan_to_num(lasts)
    # A prewarmed sandbox delays its trajectory by less than its start latency.
    first_ready = started["trajectory_id"].map(turns.groupby("trajectory_id")["ready_s"].min())
    ends[len(turns) :] = np.fmin(ends[len(turns) :], first_ready.to_numpy(np.float64))
    # An aborted turn becomes ready again when the aborted attempt ends.
    ordered = turns.sort_values("submitted_s")
    before_s = ordered.groupby("trajectory_id")["finished_s"].shift()
    queued = ordered.assign(ready_s=np.fmax(ordered["ready_s"], before_s)).dropna(subset="ready_s")
    return [
        Row("router", "waiting for a replica", _mean(queued, "ready_s", "submitted_s", edges)),
        Row(
            "slots",
            "waiting for a slot",
            time_mean(called_s, in_slot_s, edges) + _other_slot_waits(run, edges),
        ),
        Row("environment", "in tools or starting", time_mean(begins, ends, edges)),
    ]


def _other_slot_waits(run: Run, edges: Floats) -> Floats:
    """Return the mean number of trajectories per time bin queued for startup or a group reward.

    These waits belong to no turn.
    """
    trajectories: Frame = run.trajectories.dropna(subset="life_s")
    turns: Frame = run.turns
    of_turns = turns.groupby([turns["tool_status"].notna(), "trajectory_id"])["slot_wait_s"].sum()
    calls_s, last_s = (
        trajectories["trajectory_id"].map(of_turns.get(is_call, {})).astype(float).fillna(0.0)
        for is_call in (True, False)
    )
    trajectories = trajectories.assign(granted_s=trajectories["started_s"] - trajectories["starting_s"])
    trajectories["asked_s"] = trajectories["granted_s"] - (trajectories["slot_wait_s"] - calls_s).clip(
        lower=0
    )
    trajectories["scoring_s"] = trajectories["finished_s"] + (trajectories["reward_wait_s"] - last_s).clip(
        lower=0
    )
    return _mean(trajectories, "asked_s", "granted_s", edges) + _mean(
        trajectories, "finished_s", "scoring_s", edges
    )


def _is_visible(row: Row) -> bool:
    """Return whether a row of waiting trajectories is nonempty often enough to be drawn."""
    return bool((row.count >= 0.5).mean() >= _VISIBLE_SHARE)


def _replica_series(replica: Frame, turns: Frame, loads: Frame, away: Frame, edges: Floats) -> list[Floats]:
    """Return a replica's mean request count, idle fraction and weight-loading fraction per time bin."""
    own_loads, own_away = (each[each["replica_id"] == replica.replica_id] for each in (loads, away))
    there = time_mean(np.array([replica.ready_s]), np.array([replica.end_s]), edges)
    there -= _mean(own_away[own_away["started_s"] < replica.end_s], "started_s", "finished_s", edges)
    begins = np.concatenate([turns["submitted_s"], own_loads["started_s"]])
    ends = np.concatenate([turns["finished_s"], own_loads["finished_s"]])
    idle = np.clip(there - time_mean(begins, ends, edges, cap=1.0), 0.0, 1.0)
    loading = _mean(own_loads, "started_s", "finished_s", edges)
    return [_mean(turns, "submitted_s", "finished_s", edges), idle, loading]


def _mean(spans: Frame, begin: str, end: str, edges: Floats) -> Floats:
    return time_mean(spans[begin].to_numpy(np.float64), spans[end].to_numpy(np.float64), edges)


def _label(members: Frame) -> str:
    sizes = "/".join(map(str, members["tp"].unique()))
    if len(members) == 1:
        return f"replica {members['replica_id'].iloc[0]}, TP {sizes}"
    return f"mean of {len(members)} replicas, TP {sizes}"


@style.styled
def plot_steps(
    runs: Mapping[str, Run], *, window_s: tuple[float, float] | None = None, ax: Any = None
) -> Figure:
    """Plot replica load, trainer activity and stragglers over time, in one panel per run.

    The keys of `runs` are the panel titles.
    """
    check_window(window_s)
    longest_s = max(run.end_s for run in runs.values()) or 1.0
    edges = np.linspace(*(window_s or (0.0, longest_s)), _NUM_BINS + 1)
    rows = _rows_of(list(runs.values()), edges)
    figure, axes = style.panels(ax, [0.95 + 0.3 * (len(each) + 1) for each in rows], _WIDTH_IN)
    most = max([1.0, *(float(row.count.max()) for each in rows for row in each)])
    moved = [_moves_of(run) for run in runs.values()]
    colours = _colours_of_reasons(moved)
    legend: _Legend = {
        f"requests (every row: 0 to {most:,.0f}, log scale)": Patch(color=_FILLS["replica"]),
        "awake and idle": Patch(color=_IDLE),
        "starting, asleep or down": Patch(facecolor="none", edgecolor="#CCCCCC"),
    }
    for panel, (title, run), own_rows, own_moves in zip(axes, runs.items(), rows, moved, strict=True):
        _draw_rows(panel, own_rows, edges, most, legend)
        _draw_trainer(panel, run, edges, legend)
        _draw_stragglers(panel, run, own_rows, edges, legend)
        _draw_moves(panel, run, own_rows, own_moves, colours, legend)
        _decorate(panel, title, run, own_rows, edges, len(own_moves))
    axes[-1].set_xlabel("time [s]")
    style.legend_below(figure, list(legend.values()), list(legend), axes[-1])
    return figure


def _rows_of(runs: Sequence[Run], edges: Floats) -> list[list[Row]]:
    """Return the time series to plot for each run: replica loads, then counts of waiting trajectories.

    A waiting series that is shown for one run is shown for all.
    """
    waiting = [waiting_rows(run, edges) for run in runs]
    shown = {row.kind for each in waiting for row in each if _is_visible(row)}
    return [
        [*replica_rows(run, edges), *(row for row in own if row.kind in shown)]
        for run, own in zip(runs, waiting, strict=True)
    ]


def _moves_of(run: Run) -> Frame:
    found = moves(run.columns("actions", MOVE_COLUMNS))
    return found.assign(reason=without_numbers(found["reason"].astype(str)))


def _colours_of_reasons(moved: Sequence[Frame]) -> dict[str, str]:
    reasons, counts = np.unique(np.concatenate([each["reason"] for each in moved]), return_counts=True)
    return dict(zip(reasons[np.argsort(-counts, kind="stable")], _MOVE_COLOURS, strict=False))


def _draw_rows(ax: Axes, rows: Sequence[Row], edges: Floats, most: float, legend: _Legend) -> None:
    for number, row in enumerate(rows, 1):
        floor = number + 1.0
        layers = [(row.idle, _IDLE), (row.loading, _TRAINER["weight sync"])] if row.kind == "replica" else []
        layers.insert(1, (np.log1p(row.count.clip(0)) / np.log1p(most), _FILLS[row.kind]))
        for shares, colour in layers:
            tops = floor - _HEIGHT * np.append(shares, shares[-1])
            ax.fill_between(edges, floor, tops, step="post", color=colour, linewidth=0, rasterized=True)
        ax.axhline(floor, color="#CCCCCC", linewidth=0.5)
        if row.kind == "replica":
            idle_s = float(row.idle @ np.diff(edges))
            style.beside(ax, number + 0.6, f"idle {idle_s:,.0f} s", fontsize="small", color=style.muted())
            if row.loading.any():
                legend["weight sync"] = Patch(color=_TRAINER["weight sync"])


def _draw_trainer(ax: Axes, run: Run, edges: Floats, legend: _Legend) -> None:
    steps: Frame = run.train_steps
    events: Frame = run.event_times
    spans = {
        "train step": steps[_SPAN],
        "gradients ahead of the step": events.loc[events["type"] == "GradientsAccumulated", _SPAN],
        "weight sync": steps[["publish_started_s", "publish_finished_s"]].dropna(),
        "resizing": events.loc[events["type"] == "TrainerResized", _SPAN],
    }
    for name, frame in spans.items():
        if bars := [(begin, end - begin) for begin, end in frame.to_numpy(np.float64) if end > begin]:
            ax.broken_barh(bars, (1 - _HEIGHT, _HEIGHT), color=_TRAINER[name], linewidth=0)
            legend[name] = Patch(color=_TRAINER[name])
    in_view = steps[steps["finished_s"].between(edges[0], edges[-1])]
    for step in in_view.itertuples() if len(in_view) <= _MAX_LABELLED_STEPS else ():
        name = f"step {step.version}"
        style.optional(ax.text(step.finished_s, 0.0, name, fontsize="small", color=style.muted(), **_ABOVE))


def _draw_stragglers(ax: Axes, run: Run, rows: Sequence[Row], edges: Floats, legend: _Legend) -> None:
    """Draw each step's slowest trajectory on the replicas that served it, dotted between its turns."""
    last = stragglers(run.trajectories, run.train_steps)
    turns: Frame = run.turns
    turns = turns[turns["trajectory_id"].isin(last["trajectory_id"])].sort_values("submitted_s")
    if turns.empty:
        return
    heights = turns["replica_id"].map(_heights(rows))
    by_trajectory = turns.assign(height=heights).groupby("trajectory_id")
    ended_s = turns["trajectory_id"].map(last.set_index("trajectory_id")["finished_s"])
    until_s = by_trajectory["submitted_s"].shift(-1).fillna(ended_s)
    _lines(ax, turns["submitted_s"], heights, turns["finished_s"], heights, color=style.ink(), linewidth=1.5)
    _lines(
        ax, turns["finished_s"], heights, until_s, heights, color=style.ink(), linewidth=0.8, linestyle=":"
    )
    ends = last.assign(height=last["trajectory_id"].map(by_trajectory["height"].last())).dropna(
        subset="height"
    )
    ends = ends[ends["finished_s"].between(edges[0], edges[-1])]
    ax.plot(ends["finished_s"], ends["height"], "o", color=style.ink(), markersize=3.5)
    legend["the trajectory that a step waited for"] = Line2D(
        [], [], color=style.ink(), marker="o", markersize=3.5
    )
    if (until_s - turns["finished_s"]).max() > (edges[-1] - edges[0]) / 200:
        legend["the same, on no replica"] = Line2D([], [], color=style.ink(), linewidth=0.8, linestyle=":")
    for end in ends.itertuples() if len(ends) <= _MAX_LABELLED_STEPS else ():
        text = f"{end.output_tokens:,} tokens"
        style.optional(ax.text(end.finished_s, end.height - 0.14, text, fontsize="small", **_ABOVE))


def _draw_moves(
    ax: Axes, run: Run, rows: Sequence[Row], moved: Frame, colours: Mapping[str, str], legend: _Legend
) -> None:
    """Mark the destination of every migration between replicas.

    For each step's last trajectory to finish, also draw a line from source to destination.
    """
    is_straggler = moved["trajectory_id"].isin(stragglers(run.trajectories, run.train_steps)["trajectory_id"])
    named = moved["reason"].where(moved["reason"].isin(list(colours)), "other reasons")
    for reason, own in moved.groupby(named):
        colour = colours.get(str(reason), MUTED)
        source, target = (own[end].map(_heights(rows)).astype(float) for end in ("source", "target"))
        ax.plot(own["t_s"], target + _LINE - 0.06, "|", color=colour, markersize=3, rasterized=True)
        lines = (each[is_straggler[own.index]] for each in (own["t_s"], source, own["t_s"], target))
        _lines(ax, *lines, color=colour, linewidth=1.1)
        label = f"move: {shorten(str(reason), 40, placeholder='…')}"
        legend[label] = Line2D(
            [], [], color=colour, marker="|", linestyle="", markersize=9, markeredgewidth=1.3
        )


def _decorate(ax: Axes, title: str, run: Run, rows: Sequence[Row], edges: Floats, num_moves: int) -> None:
    style.label_rows(ax, np.arange(len(rows) + 1) + 0.6, ["trainer", *(row.label for row in rows)])
    ax.set(xlim=(edges[0], edges[-1]), ylim=(len(rows) + 1.05, -0.55))
    ax.grid(False)
    ax.spines["left"].set_visible(False)
    ax.axvline(run.end_s, color=MUTED, linewidth=0.8, linestyle="--")
    ax.set_title(legible(title))
    style.note(ax, f"ends at {run.end_s:,.0f} s; {num_moves:,} moves")


def _heights(rows: Sequence[Row]) -> dict[int, float]:
    return {each: number + 1 - _LINE for number, row in enumerate(rows, 1) for each in row.replica_ids}


def _lines(ax: Axes, *columns: Any, **look: Any) -> None:
    """Draw line segments from four columns: start x, start y, end x and end y."""
    ends = np.column_stack([np.asarray(each, np.float64) for each in columns])
    ax.add_collection(LineCollection(list(ends.reshape(-1, 2, 2)), **look))
