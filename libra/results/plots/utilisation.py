# pyright: standard
"""Plots GPU utilisation and turn counts over time for the replicas of each TP size.

Values are exact means over time bins, not samples. A turn is waiting from its submission to its first engine
step, and then running until its last token. A failed attempt counts as running from its submission, because
its first step is not recorded. The GPUs of a replica that is down are excluded.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from libra.record.frames import Frame
from libra.results.plots.style import (
    IDLE,
    PAUSED,
    RUNNING,
    WAITING,
    empty,
    legend_below,
    note,
    panels,
    styled,
)

Floats = npt.NDArray[np.float64]
NUM_BINS = 400
NO_LOADS = pd.DataFrame({"replica_id": [], "started_s": [], "finished_s": []}, dtype=np.float64)
NO_OUTAGES = NO_LOADS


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
    area = np.concatenate([[0.0], np.cumsum(level[:-1] * np.diff(times))]) if len(times) else np.zeros(0)
    if not len(times):
        return np.zeros(len(edges) - 1)
    return np.diff(np.interp(edges, times, area)) / np.diff(edges)


def utilisation(
    turns: Frame,
    replicas: Frame,
    loads: Frame = NO_LOADS,
    down: Frame = NO_OUTAGES,
    num_bins: int = NUM_BINS,
) -> Frame:
    """Compute replica utilisation over time for each TP size.

    Args:
        loads: The result of `weight_loads`. Without it, weight loads count as running or idle time.
        down: The result of `outages`. Without it, replicas count as up between restarts.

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
def plot_utilisation(
    turns: Frame,
    replicas: Frame,
    loads: Frame = NO_LOADS,
    down: Frame = NO_OUTAGES,
    *,
    title: str = "",
    ax: Any = None,
) -> Figure:
    """Plot a row per TP size, with GPU utilisation on the left and running and waiting turns on the right."""
    frame = utilisation(turns, replicas, loads, down)
    degrees = sorted(frame["tp"].unique()) if len(frame) else []
    width = 9.5
    if not degrees:
        figure, (only,) = panels(ax, [1.75], width)
        empty(only, "no replica was there")
        return figure
    figure, flat = panels(ax, [1.75] * len(degrees), width, 2)
    axes = list(zip(flat[::2], flat[1::2], strict=True))
    for each in flat[1:]:
        each.sharex(flat[0])
    handles: list[Artist] = []
    for (left, right), tp in zip(axes, degrees, strict=True):
        part = frame[frame["tp"] == tp]
        handles = list(_panels(left, right, part))
        left.set_title(f"TP {tp}: {_replica_count_label(replicas[replicas['tp'] == tp], tp)}")
        there = part["num_replicas"]
        mean = float((part["running_share"] * there).sum() / there.sum())
        note(left, f"running {100 * mean:.0f} % of the time awake")
        note(right, "turns on all of them")
    for each in axes[-1]:
        each.set_xlabel("time [s]")
    if title:
        figure.suptitle(title, fontsize="large", fontweight="bold", x=0.01, ha="left")
    legend_below(
        figure, handles, ["running", "waiting for a first step", "weight load", "idle"], width, flat[-1]
    )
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
