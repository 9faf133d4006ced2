# pyright: standard
"""Plots how many GPUs are training, in rollout, in transition or idle over time."""

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.record.frames import Frame
from libra.results.plots.style import (
    IDLE,
    PALETTE,
    PAUSED,
    RUNNING,
    empty,
    ink,
    legend_below,
    note,
    place,
    styled,
)

_ROLES = (
    ("train_gpus", "train", PALETTE[2]),
    ("lent_gpus", "train, on loan", PALETTE[1]),
    ("rollout_gpus", "roll out", RUNNING),
    ("transition_gpus", "in transition", PAUSED),
    ("idle_gpus", "idle", IDLE),
)


@styled
def plot_pools(
    pools: Frame, plans: Frame, end_s: float, *, title: str = "", ax: Axes | None = None
) -> Figure:
    """Plot how many GPUs are training, in rollout, in transition or idle over time.

    A vertical line marks each new GPU allocation plan. `pools` and `plans` are the run's tables of those
    names. The counts are exact, not sampled, and extend to `end_s`.
    """
    width = 9.5
    figure, ax = place(ax, width, 3.0)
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
    ax.set_title(title or "GPUs by role")
    note(ax, "a line: a plan is in force" if len(applied) else "the plan of the start stayed in force")
    legend_below(figure, list(handles), [name for _, name, _ in _ROLES], width, ax)
    return figure
