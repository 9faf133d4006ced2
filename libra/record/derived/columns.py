"""Converts the rows of derived tables to numpy columns, named as in `libra.record.schema`.

The Parquet tables and the summary share this conversion, so metrics cannot depend on how much of a run was
recorded. In nullable columns, an unknown integer is -1 and an unknown string is `None`.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from libra.core.events import Event, TurnFinished
from libra.core.ids import Place
from libra.record.derived.cluster import ReplicaStats, ReplicaUsage
from libra.record.derived.derive import Deriver
from libra.record.derived.trajectories import DoneTurns, FailedRow, StepStats, TrajectoryStats
from libra.record.rows import Numbers
from libra.record.schema import DERIVED

Columns = dict[str, Any]
"""A table as a dict from column name to equal-length int64, float64 or object arrays."""

_EVENT_INTS = [
    "trajectory_id",
    "turn",
    "replica_id",
    "prompt_tokens",
    "output_tokens",
    "cached_tokens",
    "recomputed_tokens",
    "num_preemptions",
    "version_first",
    "version_last",
    "version_token_sum",
]
_FINISHED_TIMES = ("submitted_s", "started_s", "first_token_s", "finished_s")
_SUMMARY_INTS = ("prompt_tokens", "output_tokens", "cached_tokens", "recomputed_tokens", "num_preemptions")
SUMMARY_FIELDS = ("trajectory_id", *_SUMMARY_INTS, *_FINISHED_TIMES)
"""The fields of a finished turn that the summary metrics use."""

_FAILED = Numbers(
    (*_EVENT_INTS, *_FINISHED_TIMES[:3], "failed_s"), ["int"] * len(_EVENT_INTS) + ["float"] * 4
)
_SUMMARY = Numbers(SUMMARY_FIELDS, ["int"] * (1 + len(_SUMMARY_INTS)) + ["float"] * len(_FINISHED_TIMES))


def _texts(values: Sequence[str | None]) -> Any:
    column = np.empty(len(values), dtype=object)
    column[:] = values
    return column


def summary_turns(events: Sequence[Event]) -> Any:
    """Return the token counts and timestamps of the finished turns in `events`, as a structured array."""
    return _SUMMARY.read([event for event in events if type(event) is TurnFinished])


class TurnBuffer:
    """A buffer that keeps finished turns until their tool results arrive, since a row needs both."""

    def __init__(self) -> None:
        self._kept: list[Any] = []
        self._ready_s: list[Any] = []

    def add(self, numbers: Any, ready_s: Any) -> None:
        """Buffer finished turns in order: their numeric fields, and when each became ready to submit."""
        self._kept.append(numbers)
        self._ready_s.append(ready_s)

    def take(self, deriver: Deriver) -> Columns:
        """Remove and return the completed rows of the `turns` table."""
        if not self._kept:
            return {}
        done, staying = deriver.take_turns()
        numbers, ready_s = np.concatenate(self._kept), np.concatenate(self._ready_s)
        rest = np.array(staying, dtype=np.int64)
        self._kept, self._ready_s = [numbers[rest]], [ready_s[rest]]
        return _finished_columns(done, numbers, ready_s) if done else {}


def take_failed_turns(deriver: Deriver) -> Columns:
    """Remove and return the `turns` rows of the attempts that have failed since the last call."""
    failed, deriver.failed = deriver.failed, []
    return _failed_columns(failed) if failed else {}


def joined(parts: Sequence[Columns]) -> Columns:
    """Concatenate column dicts in order, skipping empty ones."""
    parts = [part for part in parts if part]
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]} if parts else {}


_DONE = np.dtype([(name, "<f8" if name.endswith("_s") else "<i8") for name in DoneTurns.FIELDS])


def _finished_columns(done: DoneTurns, kept: Any, ready_s: Any) -> Columns:
    own = np.frombuffer(b"".join(done.numbers), dtype=_DONE)
    numbers = kept[own["number"]]
    columns: Columns = {name: numbers[name] for name in (*_EVENT_INTS, *_FINISHED_TIMES)}
    columns["ready_s"] = ready_s[own["number"]]
    columns |= {name: own[name] for name in DoneTurns.FIELDS[1:]}
    columns["status"] = np.full(len(done), "finished", dtype=object)
    columns["tool_name"], columns["tool_status"] = _texts(done.tool_names), _texts(done.tool_statuses)
    return columns


def _failed_columns(rows: Sequence[FailedRow]) -> Columns:
    turns, seqs, attempts, tps, prefixes, ready_s = zip(*rows, strict=True)
    count = len(rows)
    numbers = _FAILED.read(turns)
    columns: Columns = {name: numbers[name] for name in (*_EVENT_INTS, "submitted_s")}
    own = {"seq": seqs, "attempt": attempts, "tp": tps, "prefix_tokens": prefixes}
    columns |= {name: np.array(values, dtype=np.int64) for name, values in own.items()}
    columns["ready_s"] = np.array(ready_s, dtype=np.float64)
    columns["finished_s"] = numbers["failed_s"]
    for name in ("started_s", "first_token_s"):
        columns[name] = np.where(numbers[name] < 0, np.nan, numbers[name])
    columns["tool_latency_s"] = np.full(count, np.nan)
    columns["slot_wait_s"] = np.zeros(count)
    columns["status"] = _texts([turn.kind.value for turn in turns])
    columns["tool_name"] = columns["tool_status"] = np.full(count, None, dtype=object)
    columns["payload_tokens"] = np.full(count, -1, dtype=np.int64)
    return columns


_TRAJECTORY_INTS = [
    "num_turns",
    "output_tokens",
    "num_failed_turns",
    "num_aborted_turns",
    "num_preemptions",
    "recomputed_tokens",
    "version_first",
    "version_last",
    "train_step",
    "forked_tokens",
    "after_action_tokens",
]
_ARRIVED_INTS = ["trajectory_id", "group_id", "prompt_id", "sample_index", "group_size", "prompt_tokens"]


_TRAJECTORY_FLOATS = (
    "arrival_s",
    "requested_s",
    "prepared_s",
    "started_s",
    "finished_s",
    "reward",
    "version_token_mean",
    "start_wait_s",
    *("life_s", "starting_s", "in_tools_s", "in_reward_s", "slot_wait_s", "reward_wait_s"),
)
_TRAJECTORY_NUMBERS = Numbers(
    (*(f"arrived.{name}" for name in _ARRIVED_INTS), *_TRAJECTORY_INTS, *_TRAJECTORY_FLOATS),
    ["int"] * (len(_ARRIVED_INTS) + len(_TRAJECTORY_INTS)) + ["float"] * len(_TRAJECTORY_FLOATS),
)


def trajectory_columns(trajectories: Sequence[TrajectoryStats]) -> Columns:
    """Convert per-trajectory tracking state to the columns of the `trajectories` table."""
    numbers = _TRAJECTORY_NUMBERS.read(trajectories)
    columns: Columns = {name.removeprefix("arrived."): numbers[name] for name in _TRAJECTORY_NUMBERS.names}
    up_s = np.fmin(columns.pop("prepared_s"), columns["started_s"])
    columns["start_latency_s"] = up_s - columns.pop("requested_s") - columns.pop("start_wait_s")
    for position, name in enumerate(("staleness_min", "staleness_mean", "staleness_max")):
        columns[name] = np.array([stats.staleness[position] for stats in trajectories], dtype=np.float64)
    columns["place"] = _texts([stats.place.value for stats in trajectories])
    columns["drop_reason"] = _texts([stats.drop_reason for stats in trajectories])
    columns["ending"] = _texts([stats.ending for stats in trajectories])
    columns["data_source"] = _texts([stats.arrived.data_source or None for stats in trajectories])
    return columns


def _rows_to_columns(name: str, rows: Sequence[dict[str, Any]]) -> Columns:
    kinds = {int: np.int64, float: np.float64, str: object}
    return {c.name: np.array([row[c.name] for row in rows], dtype=kinds[c.python]) for c in DERIVED[name]}


def train_step_columns(steps: Iterable[StepStats]) -> Columns:
    """Convert train step records to the columns of the `train_steps` table."""
    names = [column.name for column in DERIVED["train_steps"]]
    return _rows_to_columns("train_steps", [{name: getattr(step, name) for name in names} for step in steps])


def replica_columns(replicas: Iterable[tuple[ReplicaStats, ReplicaUsage | None]]) -> Columns:
    """Build the `replicas` table's columns, preferring engine-reported times to those derived from events."""
    counters = ("num_turns", "output_tokens", "num_preemptions", "recomputed_tokens", "num_loads")
    counters += ("prefill_tokens", "lost_prefix_tokens")
    rows: list[dict[str, Any]] = []
    for replica, usage in replicas:
        busy_s = replica.busy_s if usage is None else usage.busy_s
        paused_s = replica.paused_s if usage is None else usage.paused_s
        row: dict[str, Any] = {name: getattr(replica, name) for name in counters}
        for name in ("replica_id", "tp", "node_id", "kv_capacity_tokens"):
            row[name] = getattr(replica.ready, name)
        row |= {"ready_s": replica.ready_s, "end_s": replica.end_s, "busy_s": busy_s, "paused_s": paused_s}
        lifetime_s, down_s = replica.end_s - replica.ready_s, replica.down_s
        if usage is not None and usage.up_s == usage.up_s:
            down_s = max(0.0, lifetime_s - usage.up_s)
        row["down_s"], row["idle_s"] = down_s, max(0.0, lifetime_s - down_s - busy_s - paused_s)
        row["usage_source"] = "events" if usage is None else "engine"
        row["num_steps"] = 0 if usage is None else usage.num_steps
        row["prefill_s"] = np.nan if usage is None else usage.prefill_s
        rows.append(row)
    return _rows_to_columns("replicas", rows)


def cluster_columns(deriver: Deriver) -> dict[str, Columns]:
    """Return the columns of the `plans` and `pools` tables, by table name."""
    cluster = deriver.cluster
    return {
        "plans": _rows_to_columns("plans", cluster.plans.rows()),
        "pools": _rows_to_columns("pools", cluster.pools.rows()),
    }


def take_migrations(deriver: Deriver) -> Columns:
    """Remove and return the `migrations` rows added since the last call."""
    rows, deriver.migrations.rows = deriver.migrations.rows, []
    return _rows_to_columns("migrations", rows) if rows else {}


def take_trajectories(deriver: Deriver) -> Columns:
    """Remove and return the `trajectories` rows completed since the last call."""
    trajectories, deriver.trajectories = deriver.trajectories, []
    return trajectory_columns(trajectories) if trajectories else {}


def consumed(trajectories: Columns) -> Any:
    """Return a 3-row array of the finished trajectories' ids, train steps and interruption counts.

    An interruption is a failed, aborted or preempted turn.
    """
    num_stops = sum(trajectories[f"num_{name}"] for name in ("failed_turns", "aborted_turns", "preemptions"))
    rows = np.stack([trajectories["trajectory_id"], trajectories["train_step"], num_stops])
    return rows[:, np.isin(trajectories["place"], list(FINISHED_PLACES))]


FINISHED_PLACES = frozenset({Place.FINISHED.value, Place.TRAINING.value, Place.TRAINED.value})
"""The `place` (state) values of trajectories that finished their episode and were not dropped."""
