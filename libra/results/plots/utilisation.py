# pyright: standard
"""Plots how runs used their GPUs: by activity, by role over time, and for the replicas of each TP size.

Values are exact means over time bins, not samples. A turn is waiting from its submission to its first engine
step, and then running until its last token. A failed attempt whose first step is not recorded counts as running from
its submission. The GPUs of a replica that is down are excluded.
"""

from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pandas as pd
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from libra.record.frames import Frame
from libra.results.gpu_time import gpu_time_unit
from libra.results.plots.style import (
    IDLE,
    PALETTE,
    PAUSED,
    RUNNING,
    WAITING,
    beside,
    empty,
    ink,
    label_rows,
    legend_below,
    note,
    optional,
    panels,
    place,
    styled,
)

Floats = npt.NDArray[np.float64]
NUM_BINS = 400

_ROLES = (
    ("train_gpus", "train", PALETTE[2]),
    ("lent_gpus", "train, on loan", PALETTE[1]),
    ("rollout_gpus", "roll out", RUNNING),
    ("transition_gpus", "in transition", PAUSED),
    ("idle_gpus", "idle", IDLE),
)

_COLOURS: Final = {
    "training": (PALETTE[2], "white"),
    "decode": (RUNNING, "white"),
    "generation": (RUNNING, "white"),
    "prefill": (PALETTE[5], "black"),
    "recompute": (PALETTE[4], "white"),
    "trainer waiting": ("#9A9A9A", "black"),
    "replicas waiting": ("#CFCFCF", "black"),
    "weight sync": (PAUSED, "black"),
    "transitions": (PALETTE[1], "black"),
    "unassigned": ("#4D4D4D", "white"),
}
"""The fill and text colour of each activity. Training, generation and weight loads match the other plots."""
_LABELLED_SHARE: Final = 0.05


def time_mean(starts: Floats, ends: Floats, edges: Floats, cap: float = np.inf) -> Floats:
    """Return the time-averaged number of active intervals [start, end) in each bin between `edges`.

    Times are in seconds, and the result has `len(edges) - 1` values. The count at any instant is capped at
    `cap`, so a cap of 1 gives the fraction of time covered.
    """
    times = np.concatenate([starts, ends])
    order = np.argsort(times, kind="stable")
    times = times[order]
    change = np.concatenate([np.ones(len(starts)), -np.ones(len(ends))])[order]
    level = np.minimum(np.cumsum(change), cap)
    if not len(times):
        return np.zeros(len(edges) - 1)
    area = np.concatenate([[0.0], np.cumsum(level[:-1] * np.diff(times))])
    return np.diff(np.interp(edges, times, area)) / np.diff(edges)


def utilisation(turns: Frame, replicas: Frame, loads: Frame, down: Frame, num_bins: int = NUM_BINS) -> Frame:
    """Compute replica utilisation over time for each TP size.

    Args:
        loads: The result of `weight_loads`.
        down: The result of `outages`.

    Returns:
        A row per `tp` and time bin, with its midpoint `t_s`. `running_share`, `paused_share` (loading
            weights) and `idle_share` are fractions of the GPUs that are up. They sum to 1, or are NaN if none
            is up. `num_replicas` is the mean number of replicas up, and `num_running` and `num_waiting` are
            mean turn counts across all of them.
    """
    end_s = float(replicas["end_s"].max()) if len(replicas) else 0.0
    if not end_s > 0.0:
        return pd.DataFrame()
    edges = np.linspace(0.0, end_s, num_bins + 1)
    known = turns.assign(begin_s=turns["started_s"].fillna(turns["submitted_s"]))
    parts = [
        _utilisation_for_tp(int(tp), members, known, loads, down, edges)
        for tp, members in replicas.groupby("tp", sort=True)
    ]
    return pd.concat(parts, ignore_index=True)


def _utilisation_for_tp(
    tp: int, members: Frame, turns: Frame, loads: Frame, down: Frame, edges: Floats
) -> Frame:
    zero = np.zeros(len(edges) - 1)
    there, busy, paused, running, waiting = zero.copy(), zero.copy(), zero.copy(), zero.copy(), zero.copy()
    for replica in members.itertuples(index=False):
        own = turns[turns["replica_id"] == replica.replica_id]
        submitted, begin, end = (
            own[name].to_numpy(np.float64) for name in ("submitted_s", "begin_s", "finished_s")
        )
        load = loads[loads["replica_id"] == replica.replica_id]
        load_start, load_end = (load[name].to_numpy(np.float64) for name in ("started_s", "finished_s"))
        away = down[(down["replica_id"] == replica.replica_id) & (down["started_s"] < replica.end_s)]
        there += time_mean(np.array([replica.ready_s]), np.array([replica.end_s]), edges)
        there -= time_mean(away["started_s"].to_numpy(), away["finished_s"].to_numpy(), edges)
        stopped = time_mean(load_start, load_end, edges, cap=1.0)
        covered = time_mean(
            np.concatenate([begin, load_start]), np.concatenate([end, load_end]), edges, cap=1.0
        )
        paused += stopped
        busy += covered - stopped
        running += time_mean(begin, end, edges)
        waiting += time_mean(submitted, begin, edges)
    with np.errstate(invalid="ignore", divide="ignore"):
        shares = [np.where(there > 1e-9, part / there, np.nan) for part in (busy, paused)]
    return pd.DataFrame(
        {
            "tp": tp,
            "t_s": (edges[1:] + edges[:-1]) / 2,
            "running_share": shares[0],
            "paused_share": shares[1],
            "idle_share": np.clip(1.0 - shares[0] - shares[1], 0.0, None),
            "num_replicas": there,
            "num_running": running,
            "num_waiting": waiting,
        }
    )


@styled
def plot_utilisation(turns: Frame, replicas: Frame, loads: Frame, down: Frame, *, ax: Any = None) -> Figure:
    """Plot a row per TP size, with GPU utilisation on the left and running and waiting turns on the right."""
    frame = utilisation(turns, replicas, loads, down)
    tp_sizes = sorted(frame["tp"].unique()) if len(frame) else []
    width = 9.5
    if not tp_sizes:
        figure, (only,) = panels(ax, [1.75], width)
        empty(only, "no replica was there")
        return figure
    figure, flat = panels(ax, [1.75] * len(tp_sizes), width, 2)
    axes = list(zip(flat[::2], flat[1::2], strict=True))
    for each in flat[1:]:
        each.sharex(flat[0])
    handles: list[Artist] = []
    for (left, right), tp in zip(axes, tp_sizes, strict=True):
        part = frame[frame["tp"] == tp]
        handles = list(_panels(left, right, part))
        left.set_title(f"TP {tp}: {_replica_count_label(replicas[replicas['tp'] == tp], tp)}")
        there = part["num_replicas"]
        mean = float((part["running_share"] * there).sum() / there.sum())
        note(left, f"running {100 * mean:.0f} % of the time awake")
        note(right, "turns on all of them")
    for each in axes[-1]:
        each.set_xlabel("time [s]")
    legend_below(figure, handles, ["running", "waiting for a first step", "weight load", "idle"], flat[-1])
    return figure


def _replica_count_label(members: Frame, tp: int) -> str:
    """Return a label such as `4 replicas, 8 GPUs`, using the peak count if it changed during the run."""
    came, left = members["ready_s"].to_numpy(np.float64), members["end_s"].to_numpy(np.float64)
    most = max(int(((came <= at) & (at < left)).sum()) for at in came)
    changed = "up to " if most < len(members) or left.min() < left.max() else ""
    return f"{changed}{most} replica{'s' if most > 1 else ''}, {most * tp} GPU{'s' if most * tp > 1 else ''}"


def _panels(left: Axes, right: Axes, part: Frame) -> Iterator[Artist]:
    at = part["t_s"].to_numpy()
    running, paused, idle = left.stackplot(
        at,
        *(part[f"{name}_share"].fillna(0.0) for name in ("running", "paused", "idle")),
        colors=[RUNNING, PAUSED, IDLE],
        linewidth=0,
    )
    left.set_ylim(0.0, 1.0)
    left.set_xlim(0.0, at[-1] + at[0])
    left.set_ylabel("GPUs")
    left.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{100 * value:.0f} %"))
    _, waiting = right.stackplot(
        at, part["num_running"], part["num_waiting"], colors=[RUNNING, WAITING], linewidth=0
    )
    right.set_ylim(bottom=0.0)
    right.set_ylabel("turns")
    right.grid(axis="y")
    return iter([running, waiting, paused, idle])


@styled
def plot_pools(pools: Frame, plans: Frame, end_s: float, *, ax: Axes | None = None) -> Figure:
    """Plot how many GPUs are training, in rollout, in transition or idle over time.

    A vertical line marks each new GPU allocation plan. `pools` and `plans` are the run's tables of those
    names. The counts are exact, not sampled, and extend to `end_s`.
    """
    figure, ax = place(ax, 9.5, 3.0)
    if not len(pools):
        empty(ax, "nothing is known of the cluster")
        return figure
    at = np.append(pools["t_s"].to_numpy(np.float64), end_s)
    counts = [np.append(pools[name], pools[name].iloc[-1]).astype(np.float64) for name, _, _ in _ROLES]
    handles = ax.stackplot(at, *counts, colors=[colour for *_, colour in _ROLES], step="post", linewidth=0)
    applied = plans[(plans["status"] == "applied") & (plans["plan_id"] > 0)]
    for plan in applied.itertuples(index=False):
        ax.axvline(plan.applied_s, color=ink(), linewidth=0.8)
    ax.set_xlim(at[0], end_s)
    ax.set_ylim(0, sum(count[0] for count in counts))
    ax.set_xlabel("time [s]")
    ax.set_ylabel("GPUs")
    ax.set_title("GPUs by role")
    note(ax, "a line: a plan is in force" if len(applied) else "the plan of the start stayed in force")
    legend_below(figure, list(handles), [name for _, name, _ in _ROLES], ax)
    return figure


@styled
def plot_gpu_time(frame: Frame, *, ax: Axes | None = None) -> Figure:
    """Plot GPU time by activity, as one stacked bar for each row of `frame`.

    Args:
        frame: GPU seconds by variant and activity, as from `SweepResult.gpu_time`.
    """
    figure, ax = place(ax, 9.0, 1.55 + 0.38 * max(1, len(frame)))
    if frame.empty:
        empty(ax, "the records do not say who had the GPUs")
        return figure
    unit, unit_s = gpu_time_unit(frame)
    values = frame / unit_s
    totals = values.sum(axis=1).to_numpy()
    left, positions, handles = np.zeros(len(frame)), np.arange(len(frame)), []
    for part in values.columns:
        fill, ink = _COLOURS[part]
        lengths = values[part].to_numpy()
        handles.append(ax.barh(positions, lengths, left=left, height=0.72, color=fill, linewidth=0))
        for at in np.flatnonzero(lengths >= _LABELLED_SHARE * totals.max()).tolist():
            text = f"{100 * lengths[at] / totals[at]:.0f} %"
            span = (float(left[at]), float(left[at] + lengths[at]))
            optional(
                ax.text(sum(span) / 2, at, text, ha="center", va="center", color=ink, fontsize="small"), span
            )
        left = left + lengths
    for at, total in enumerate(totals):
        beside(ax, at, f"{total:,.1f}")
    label_rows(ax, positions.tolist(), map(str, frame.index))
    ax.set_ylim(len(frame) - 0.45, -0.55)
    ax.set_xlim(0.0, totals.max())
    ax.set_xlabel(f"GPU time of the whole cluster [{unit}]")
    ax.set_title("Where the GPU time went")
    note(ax, "%: share of the bar")
    legend_below(figure, handles, list(values.columns), ax)
    return figure
