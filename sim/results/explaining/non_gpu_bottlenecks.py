# pyright: standard
"""Diagnoses non-GPU bottlenecks: concurrency limits (slots), tools, sandbox startup and rewards."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from math import ceil, sqrt
from typing import Any, Final

import numpy as np
import pyarrow.parquet as pq

from libra.config.tasks.registry import stored_task
from libra.core.asynchrony import stored_batches_ahead
from libra.job.deriving.episodes import SLOTS, slot_keys
from libra.record.reader import Run
from libra.record.summary.data_text import percent
from sim.results.data.conditions import setting

_SLOT_SHARE: Final = 0.25
"""The fraction of the stragglers' time at which queueing for tool or reward calls counts as a bottleneck. The
threshold is low because one setting removes the wait.
"""
_MAJORITY_SHARE: Final = 0.5
_AHEAD: Final = "start_ahead.enabled"


@dataclass(frozen=True, slots=True)
class Outside:
    """A cause of slow rollout that lies outside the GPUs, such as tool calls or rewards.

    `reason` is a clause that follows "because". The suggested fix is config values (`settings`) or text
    (`advice`).
    """

    kind: str
    reason: str
    settings: Mapping[str, Any] = field(default_factory=dict[str, Any])
    advice: str = ""


def slot_cause(metrics: Mapping[str, float], run: Run) -> Outside | None:
    """Diagnose whether a concurrency or rate limit on tool or reward calls is slowing the run.

    Returns the cause, with a limit high enough to end the queueing, or None.
    """
    of_calls, of_rewards = metrics["straggler_slot_wait_share"], metrics["straggler_reward_wait_share"]
    if not of_calls + of_rewards >= _SLOT_SHARE:
        return None
    slots: Mapping[str, Any] = setting(run, SLOTS) or {}
    is_shared = bool(slots.get("rewards_are_calls"))
    is_judge = not is_shared and of_rewards > of_calls
    share = of_calls + of_rewards if is_shared else max(of_calls, of_rewards)
    waiting = f"{_subject(run)} spend {percent(share)} of their time waiting for"
    keys = slot_keys(stored_task(run.config))
    if slots.get("calls_per_s") and not is_judge:
        rate = max(_unqueued_rate(metrics, run), ceil(2 * slots["calls_per_s"]))
        reason = f"{waiting} the limit of {slots['calls_per_s']:g} tool calls a second; about {rate:,} would end that"
        return Outside("slots", reason, {keys["calls_per_s"]: rate})
    num_nodes = setting(run, "cluster.num_nodes", 1)
    nodes = {"rewards": 1} if is_judge else {"calls": 1, "calls_per_node": num_nodes}
    limits = {name: slots[name] * count for name, count in nodes.items() if slots.get(name)}
    present = min(limits.values(), default=0)
    needed = _slots_needed(run, calls=not is_judge, rewards=is_judge or is_shared)
    needed = needed if needed > present else min(2 * present, _max_in_flight(run))
    count = f"one of the {present:,} slots" if present > 1 else "the one slot" if present else "a slot"
    reason = f"{waiting} {count} {'of the judge' if is_judge else 'for tool calls'}; about {needed:,} would end that"
    settings = {
        keys[name]: ceil(needed / nodes[name])
        for name, limit in limits.items()
        if limit < needed and name in keys
    }
    return Outside("judge_slots" if is_judge else "slots", reason, settings, "a service with more slots")


def own_time_cause(metrics: Mapping[str, float], run: Run) -> Outside | None:
    """Return which of sandbox startup, tool calls and rewards most delays the slowest trajectories.

    Returns None if the three together take less than half of those trajectories' time.
    """
    shares = {part: metrics[f"straggler_{part}_share"] for part in ("start", "tool", "reward")}
    if not sum(shares.values()) >= _MAJORITY_SHARE:
        return None
    part = max(shares, key=shares.__getitem__)
    spend = f"{_subject(run)} spend {percent(shares[part])} of their time"
    if part == "start":
        settings = {} if setting(run, _AHEAD) else {_AHEAD: True}
        return Outside("start", f"{spend} waiting for their sandboxes to start", settings, "faster starts")
    if part == "reward":
        return Outside(
            "judge", f"{spend} waiting for the judge or the tests to give a reward", advice="a faster reward"
        )
    name = _slowest_tool(run)
    return Outside(
        "tools", f"{spend} in tool calls{name and f', mostly {name}'}", advice="shorter tool calls"
    )


def _subject(run: Run) -> str:
    return "the steps' stragglers" if setting(run, "train_gpus") else "trajectories"


def _has_tables(run: Run) -> bool:
    return run.manifest.get("level") == "full"


def _slowest_tool(run: Run) -> str:
    """Return the tool in which the stragglers spent the most time, or "" if none is recorded."""
    if not _has_tables(run):
        return ""
    trajectory_rows = _rows(run, "trajectories", "train_step", "finished_s", "trajectory_id")
    last_of_step = {
        step: number for step, _, number in sorted(row for row in trajectory_rows if row[0] is not None)
    }
    late = set(last_of_step.values())
    seconds = defaultdict[str, float](float)
    for _, name, status, latency_s in _rows(
        run, "turns", "trajectory_id", "tool_name", "tool_status", "tool_latency_s", only=late
    ):
        if status is not None:
            seconds[name or ""] += latency_s
    return max(seconds, key=seconds.__getitem__, default="")


def _rows(run: Run, table: str, *names: str, only: Collection[int] = ()) -> Iterator[tuple[Any, ...]]:
    """Yield rows of the given columns, avoiding pandas because its import would dominate a short run.

    Args:
        only: The values that the first column must have, if there are any.
    """
    file: Any = pq.ParquetFile(run.directory / f"{table}.parquet")
    for batch in file.iter_batches(columns=list(names)):
        columns = [batch.column(name) for name in names]
        if only:
            rows = [row for row, key in enumerate(columns[0].to_pylist()) if key in only]
            yield from (tuple(column[row].as_py() for column in columns) for row in rows)
        else:
            yield from zip(*(column.to_pylist() for column in columns), strict=True)


def _max_in_flight(run: Run) -> int:
    most: int = setting(run, "max_concurrent_rollouts", 1)
    if not setting(run, "train_gpus"):
        return most
    batches = min(stored_batches_ahead(run.config) + 1, setting(run, "total_steps", 1))
    return min(most, ceil(batches * setting(run, "batch_size", 1)))


def _unqueued_rate(metrics: Mapping[str, float], run: Run) -> int:
    """Estimate the tool calls per second that the run would make without a rate limit.

    Without queueing, trajectories finish sooner, and by Little's law the call rate rises in proportion.
    """
    rate: float = setting(run, f"{SLOTS}.calls_per_s")
    return ceil(rate / max(0.01, 1 - metrics["straggler_slot_wait_share"]))


def _slots_needed(run: Run, *, calls: bool, rewards: bool) -> int:
    """Estimate peak concurrent tool or reward calls if all trajectories start together and none waits."""
    most = _max_in_flight(run)
    # Only a full record has per-call times, and no record has the times of group rewards.
    share = _peak_share(run, calls=calls, rewards=rewards) if _has_tables(run) else 0.0
    if not share:
        return most
    # A batch is a random sample, so allow its peak to be two standard deviations higher.
    return min(most, ceil(most * share + 2 * sqrt(most * share * (1 - share))))


def _peak_share(run: Run, *, calls: bool, rewards: bool) -> float:
    """Return the peak fraction of trajectories that are in a tool or reward call at once.

    This assumes that all trajectories start together and never queue. `calls` includes tool calls, and
    `rewards` includes reward calls.
    """
    trajectory_table: Any = run.trajectories
    turns: Any = run.turns
    started_s = trajectory_table.dropna(subset="finished_s").set_index("trajectory_id")["started_s"]
    turns = turns[turns["trajectory_id"].isin(started_s.index) & (turns["status"] == "finished")]
    turns = turns.sort_values(["trajectory_id", "turn"])
    earlier_s = turns.groupby("trajectory_id")["slot_wait_s"].cumsum() - turns["slot_wait_s"]
    age_s = turns["finished_s"] - turns["trajectory_id"].map(started_s) - earlier_s
    is_call = turns["tool_status"].notna()
    holds = ((is_call & calls) | (~is_call & rewards)) & (turns["tool_latency_s"] > 0)
    begins = np.sort(age_s[holds].to_numpy(np.float64))
    ends = np.sort((age_s + turns["tool_latency_s"])[holds].to_numpy(np.float64))
    holding = np.arange(1, len(begins) + 1) - np.searchsorted(ends, begins, side="right")
    return min(1.0, int(holding.max(initial=0)) / max(1, len(started_s)))
