# pyright: standard
"""Computes the time series for `plot_steps`: requests per replica, and waiting trajectories."""

from dataclasses import dataclass, field
from typing import Final, Literal

import numpy as np

from libra.record.frames import Frame
from libra.record.reader import Run
from libra.results.downtime import outages, weight_loads
from libra.results.plots.utilisation import Floats, time_mean

_MAX_REPLICA_ROWS: Final = 16
"""The maximum number of replica rows. Beyond it, several replicas are averaged into one row."""
_VISIBLE_SHARE: Final = 0.02
"""The minimum fraction of time for which a row of waiting trajectories must be nonempty to be drawn."""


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


def is_visible(row: Row) -> bool:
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
