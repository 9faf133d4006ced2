"""Reads which agent made each call of a turn table, and which calls ran at the same time."""

from typing import Final

import numpy as np

from libra.system.tables.table import Table
from libra.workloads.table import Floats, Ints

AGENT: Final = "agent"
CALL_TIMES: Final = ("call_start_s", "call_end_s")


def _call_times(table: Table, rows: Ints, first_turn: Ints) -> tuple[Floats, Floats] | None:
    """Return when each turn's call began and ended, with NaN for all of a trajectory that lacks any such time."""
    if not any(map(table.has, CALL_TIMES)):
        return None
    table.require(*CALL_TIMES)
    start_s, end_s = (table.floats(name, required=False)[rows] for name in CALL_TIMES)
    if len(wrong := np.flatnonzero(end_s < start_s)):
        problem = f"{end_s[wrong[0]]} is before the call's start, {start_s[wrong[0]]}; correct one of them"
        raise table.error(int(rows[wrong[0]]), CALL_TIMES[1], problem)
    lacking = np.logical_or.reduceat(np.isnan(start_s + end_s), first_turn[:-1])
    return np.where(np.repeat(lacking, np.diff(first_turn)), np.nan, start_s), end_s


def in_call_order(table: Table, rows: Ints, first_turn: Ints) -> Ints:
    """Return the table's `rows` with each trajectory's turns in the order in which their calls began."""
    if (times := _call_times(table, rows, first_turn)) is None:
        return rows
    owner = np.repeat(np.arange(len(first_turn) - 1), np.diff(first_turn))
    return rows[np.lexsort((np.nan_to_num(times[0]), owner))]


def turns_back_of(table: Table, rows: Ints, first_turn: Ints) -> Ints | None:
    """Return `Chunk.turns_back`, or None if each trajectory has one agent."""
    if not table.has(AGENT):
        return None
    owner = np.repeat(np.arange(len(first_turn) - 1), np.diff(first_turn))
    keys = owner * len(rows) + table.codes(AGENT)[1][rows]
    order = np.argsort(keys, kind="stable")
    back = np.zeros(len(rows), dtype=np.int64)
    back[order[1:]] = np.diff(order) * (np.diff(keys[order]) == 0)
    return back if (back == 0).sum() >= len(first_turn) else None


def timed_waits(
    table: Table, rows: Ints, first_turn: Ints, turns_back: Ints | None, latency_s: Floats
) -> tuple[Floats, Floats | None]:
    """Return the wait after each turn, and `Chunk.overlap_s`, from the times of the calls if the table has them.

    A wait is the time in which none of the episode's calls runs, so waits of several agents overlap too.

    Args:
        latency_s: The stated tool times, or NaN. They hold after last turns, and in episodes of one agent.
    """
    if (times := _call_times(table, rows, first_turn)) is None:
        return latency_s, None
    start_s, end_s = times
    waits_s, overlap_s = latency_s.copy(), np.full(len(rows), np.nan)
    for first, stop in zip(first_turn[:-1].tolist(), first_turn[1:].tolist(), strict=True):
        if np.isnan(start_s[first]):
            continue
        earlier = slice(first, stop - 1)
        later: Ints = np.arange(first + 1, stop, dtype=np.int64)
        gaps_s = start_s[later] - np.maximum.accumulate(end_s[earlier])
        if turns_back is None or turns_back[later].all():
            waits_s[earlier] = np.where(np.isnan(waits_s[earlier]), np.maximum(gaps_s, 0.0), waits_s[earlier])
            continue
        waits_s[earlier] = np.maximum(gaps_s, 0.0)
        since_s = np.where(turns_back[later] > 0, end_s[later - turns_back[later]], start_s[earlier])
        overlap_s[later] = np.where(gaps_s < 0, np.maximum(start_s[later] - since_s, 0.0), np.nan)
    return waits_s, None if np.isnan(overlap_s).all() else overlap_s
