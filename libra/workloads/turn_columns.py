"""Parses a table with one row per turn into arrays, along with each trajectory's prompt id and reward.

`libra.workloads.turn_table` documents the rules for missing values.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.core.errors import UserError
from libra.core.findings import Finding, counted
from libra.system.tables.reader import read_table
from libra.system.tables.table import Table
from libra.workloads.formats.tokens import CHARS_PER_TOKEN
from libra.workloads.formats.trace import (
    REWARD_COLUMNS,
    SOURCE_COLUMNS,
    TASK_COLUMNS,
    TOOL_COLUMNS,
)
from libra.workloads.preset import NO_TOOL
from libra.workloads.shaping.missing_values import filled_from_others
from libra.workloads.shaping.repairs import numbered, prompts_by_source
from libra.workloads.shaping.sequences import estimated_prefixes, predecessors
from libra.workloads.table import TOOL_STATUS_CODES, Floats, Ints

_SUCCESS, _FAILURE, _TIMEOUT = (TOOL_STATUS_CODES.index(name) for name in ("success", "failure", "timeout"))
NO_TASKS: Final = Finding.detail("no_prompt_ids", "no task column: every trajectory is its own prompt")

AGENT: Final = "agent"
_CALL_TIMES: Final = ("call_start_s", "call_end_s")


@dataclass(frozen=True)
class TurnColumns:
    """The per-turn arrays of a whole trace, with trajectories in file order and their turns in sequence.

    Fields not listed here are as in `Chunk`, except that `prefix_tokens` is 0 for first turns, and that
    `tool_latency_s` is NaN where the table has no time.

    Attributes:
        names: Each trajectory's id in the file.
        first_turn: Offsets, such that trajectory i has the turns `first_turn[i]:first_turn[i + 1]`.
        rows: Each turn's row in the file.
        findings: What was assumed for missing values.
    """

    names: tuple[str, ...]
    first_turn: Ints
    rows: Ints
    prompt_tokens: Ints
    output_tokens: Ints
    prefix_tokens: Ints
    tool: Ints
    tool_latency_s: Floats
    tool_status: Ints
    payload_tokens: Ints
    tool_names: tuple[str, ...]
    findings: tuple[Finding, ...]
    turns_back: Ints | None = None
    overlap_s: Floats | None = None


def read_columns(
    table: Table, *, tool_timeout_s: float | None, shared_tokens: Ints | None = None
) -> TurnColumns:
    """Parse a table with one row per turn into sorted columns, filling in missing values.

    Args:
        shared_tokens: For each row, how many leading tokens match the previous prompt, or -1 if unknown.

    Raises:
        UserError: If a cell is invalid, or a turn is duplicated or missing.
    """
    table.require("trajectory_id", "turn", "prompt_tokens", "output_tokens")
    names, first_turn, rows = _order(table)
    rows = _in_call_order(table, rows, first_turn)
    back = _turns_back_of(table, rows, first_turn)
    notes: list[Finding] = []
    prompt = table.ints("prompt_tokens", minimum=1)[rows]
    output = table.ints("output_tokens")[rows]
    notes += counted(
        int((output == 0).sum()), Finding.detail("empty_outputs", "turns with 0 output tokens count as 1")
    )
    output = np.maximum(output, 1)
    starts = first_turn[:-1]
    is_first = np.zeros(len(rows), dtype=np.bool_)
    is_first[starts] = True
    tool_column = table.first_of(*TOOL_COLUMNS)
    tool_names, tool = ("tool",), np.zeros(len(rows), dtype=np.int64)
    if tool_column is not None:
        tool_names, tool = _tools(table, tool_column, rows)
    latency, overlap_s = _timed_waits(
        table, rows, first_turn, back, optional_floats(table, "tool_latency_s", rows)
    )
    is_call = ~np.roll(is_first, -1) & (np.array(tool_names)[tool] != NO_TOOL)
    ok = table.flags("tool_ok")[rows] if "tool_ok" in table.columns else np.full(len(rows), np.nan)
    ok, drawn = filled_from_others(ok, is_call, tool, "tool calls", "tool_ok")
    notes += drawn
    known = np.full(len(rows), -1) if shared_tokens is None else shared_tokens[rows]
    if "shared_tokens" in table.columns:
        given = np.minimum(
            optional_floats(table, "shared_tokens", rows), (prompt + output)[predecessors(len(rows), back)]
        )
        known = np.where(is_first | np.isnan(given), known, np.nan_to_num(given)).astype(np.int64)
    prefix = estimated_prefixes(prompt, output, first_turn, back, known, notes)
    return TurnColumns(
        names=names,
        first_turn=first_turn,
        rows=rows,
        prompt_tokens=prompt,
        output_tokens=output,
        prefix_tokens=prefix,
        tool=tool,
        tool_latency_s=latency,
        tool_status=_statuses(table, rows, ok, latency, tool_timeout_s),
        payload_tokens=_payloads(table, rows, prompt, output, is_first),
        tool_names=tool_names,
        findings=tuple(notes),
        turns_back=back,
        overlap_s=overlap_s,
    )


def _order(table: Table) -> tuple[tuple[str, ...], Ints, Ints]:
    """Return the trajectory ids, their first-turn offsets, and the rows sorted by trajectory and turn."""
    names, owner = table.codes("trajectory_id", required=True)
    turn = table.ints("turn")
    in_order = (np.diff(owner) > 0) | ((np.diff(owner) == 0) & (np.diff(turn) > 0))
    rows = np.arange(len(turn)) if in_order.all() else np.lexsort((turn, owner))
    owner, turn = owner[rows], turn[rows]
    first_turn = np.searchsorted(owner, np.arange(len(names) + 1))
    same = np.diff(owner) == 0
    repeated = np.flatnonzero(same & (np.diff(turn) == 0))
    if len(repeated):
        row, before = int(rows[repeated[0] + 1]), int(rows[repeated[0]])
        raise table.error(
            row,
            "turn",
            f"trajectory {names[owner[repeated[0]]]} has turn {turn[repeated[0]]} already on {table.unit} "
            f"{table.lines[before]}; remove or renumber one",
        )
    base = int(turn.min())
    if base > 1:
        row = int(rows[np.argmin(turn)])
        raise table.error(row, "turn", f"the lowest turn is {base}; number turns from 0 (or from 1)")
    expected = np.arange(len(rows)) - first_turn[owner] + base
    holes = np.flatnonzero(turn != expected)
    if len(holes):
        at = int(holes[0])
        raise table.error(
            int(rows[at]),
            "turn",
            f"trajectory {names[owner[at]]} has no turn {expected[at]} before turn {turn[at]}; "
            "add the missing turn or renumber",
        )
    return tuple(names), first_turn.astype(np.int64), rows


def _statuses(table: Table, rows: Ints, ok: Floats, latency: Floats, tool_timeout_s: float | None) -> Ints:
    status = np.where(ok == 0.0, _FAILURE, _SUCCESS)
    marked = np.zeros(len(rows), dtype=np.bool_)
    if "timeout" in table.columns:
        marked |= table.flags("timeout")[rows] == 1.0
    if "tool_timeout_s" in table.columns:
        limit = table.floats("tool_timeout_s", required=False)[rows]
        marked |= (limit > 0) & (latency >= limit)
    if tool_timeout_s is not None:
        marked |= latency >= tool_timeout_s
    return np.where(marked, _TIMEOUT, status).astype(np.int64)


def _payloads(table: Table, rows: Ints, prompt: Ints, output: Ints, is_first: npt.NDArray[np.bool_]) -> Ints:
    """Return each turn's tool result size in tokens, as recorded or estimated as characters / 4.

    A missing size defaults to the growth of the next prompt, or 0 after a final turn.
    """
    growth = np.concatenate([prompt[1:] - (prompt + output)[:-1], [0]])
    growth[:-1][is_first[1:]] = 0
    grown = np.maximum(growth, 0).astype(np.float64)
    recorded = np.full(len(rows), np.nan)
    if "payload_tokens" in table.columns:
        recorded = optional_floats(table, "payload_tokens", rows)
    elif "payload_chars" in table.columns:
        recorded = np.floor(optional_floats(table, "payload_chars", rows) / CHARS_PER_TOKEN + 0.5)
    return np.rint(np.where(np.isnan(recorded), grown, recorded)).astype(np.int64)


def optional_floats(table: Table, name: str, rows: Ints) -> Floats:
    """Return a column's values at `rows` as floats, or all NaN if the table has no such column."""
    if name not in table.columns:
        return np.full(len(rows), np.nan)
    return table.floats(name, required=False)[rows]


def _tools(table: Table, column: str, rows: Ints) -> tuple[tuple[str, ...], Ints]:
    """Return the distinct tool names in file order, and each turn's index into them. Blanks are "none"."""
    texts, codes = table.codes(column)
    index: dict[str, int] = {}
    merged = np.array([index.setdefault(text or NO_TOOL, len(index)) for text in texts], dtype=np.int64)
    return tuple(index), merged[codes[rows]]


@dataclass(frozen=True)
class TrajectoryFacts:
    """Per-trajectory metadata of a trace, with one array entry for each trajectory.

    Attributes:
        prompt_id: The prompt's number, from 0 in order of first appearance.
        reward: The reward, or NaN if unknown.
    """

    prompt_id: Ints
    reward: Floats
    arrival_s: Floats | None
    findings: tuple[Finding, ...]
    has_prompts: bool = True
    data_source: tuple[str, ...] | None = None


def read_facts(table: Table, turns: TurnColumns, beside: Path | None) -> TrajectoryFacts:
    """Read each trajectory's prompt id, reward, arrival time and data source.

    Args:
        beside: A per-trajectory table for columns that `table` lacks. If None, look for one in the same
            folder.
    """
    own = _TrajectoryColumns(table, turns)
    other = facts_beside(table.path) if beside is None else beside
    wanted = ("trajectory_id", *TASK_COLUMNS, *REWARD_COLUMNS, *SOURCE_COLUMNS)
    second = None if other is None else read_table(other, wanted)
    if second is not None:
        second.require("trajectory_id")
    notes: list[Finding] = []
    tasks = own.text(TASK_COLUMNS) or _look_up_column(second, turns.names, TASK_COLUMNS)
    if tasks is None:
        prompt_id = np.arange(len(turns.names))
        notes.append(NO_TASKS)
    else:
        prompt_id = numbered([task or f"\0{row}" for row, task in enumerate(tasks)])
        alone = Finding.warning(
            "some_prompt_ids", "trajectories have no prompt id, so each is a prompt of its own"
        )
        notes += counted(sum(not task for task in tasks), alone)
    sources = own.text(SOURCE_COLUMNS) or _look_up_column(second, turns.names, SOURCE_COLUMNS)
    if sources is not None:
        sources = tuple(name.strip() for name in sources)
        prompt_id = prompts_by_source(prompt_id, sources, notes)
    reward = own.rewards(notes)
    if reward is None:
        reward = _look_up_rewards(second, turns.names)
    reward, drawn = filled_from_others(
        reward, np.full(len(reward), True), prompt_id, "trajectories", "reward"
    )
    return TrajectoryFacts(prompt_id, reward, own.arrival(), (*notes, *drawn), tasks is not None, sources)


class _TrajectoryColumns:
    """A reader for the per-trajectory values stored in the turn table itself.

    Except for rewards, these columns are assumed to be constant within a trajectory.
    """

    def __init__(self, table: Table, turns: TurnColumns) -> None:
        self._table = table
        self._turns = turns
        self._rows = turns.rows[turns.first_turn[:-1]]

    def text(self, names: tuple[str, ...]) -> Sequence[str] | None:
        """Return one value per trajectory, from its first turn, or None if the column is missing.

        Args:
            names: The column's possible names, in order of preference.
        """
        name = self._table.first_of(*names)
        if name is None:
            return None
        texts, codes = self._table.codes(name)
        firsts: list[int] = codes[self._rows].tolist()
        return [texts[code] for code in firsts]

    def rewards(self, notes: list[Finding]) -> Floats | None:
        """Return each trajectory's last nonzero reward, or None if the table has no reward column.

        The reward is 0 if all of a trajectory's rewards are zero, and NaN if all are missing.
        """
        name = self._table.first_of(*REWARD_COLUMNS)
        if name is None:
            return None
        values = self._table.scores(name)[self._turns.rows]
        starts = self._turns.first_turn[:-1]
        low, high = np.fmin.reduceat(values, starts), np.fmax.reduceat(values, starts)
        notes += counted(
            int((low < high).sum()),
            Finding.detail(
                "mixed_rewards", "trajectories whose turns differ in reward: the last that is not 0"
            ),
        )
        last = np.maximum.reduceat(np.where(np.abs(values) > 0, np.arange(len(values)), -1), starts)
        return np.where(last >= 0, values[last], high)

    def arrival(self) -> Floats | None:
        """Return each trajectory's `arrival_s`, if present, checking that the times are complete and sorted."""
        if "arrival_s" not in self._table.columns:
            return None
        values = self._table.floats("arrival_s", required=True)[self._rows]
        back = np.flatnonzero(np.diff(values) < 0)
        if len(back):
            row = int(self._rows[back[0] + 1])
            raise self._table.error(
                row,
                "arrival_s",
                f"{values[back[0] + 1]:g} is before {values[back[0]]:g} of the trajectory above; "
                "sort the trajectories by arrival",
            )
        return values


def facts_beside(path: Path) -> Path | None:
    """Find a turn table's companion per-trajectory table, such as `x_trajs.csv` for `x_turns.csv`."""
    whole = Path(path.name.removesuffix(".gz")).stem
    stem = whole.removesuffix("_turns")
    names = [f"{stem}_trajs.csv", f"{stem}_trajectories.csv"]
    if whole == "turns":
        names += ["trajs.csv", "trajectories.csv"]
    suffixes = path.name.removeprefix(whole)
    names += [name.removesuffix(".csv") + suffixes for name in names]
    return next((path.parent / name for name in names if (path.parent / name).is_file()), None)


def _rows_by_trajectory_id(table: Table) -> dict[str, int]:
    rows: dict[str, int] = {}
    for row, name in enumerate(table.text("trajectory_id")):
        if name in rows:
            line = table.lines[rows[name]]
            raise table.error(
                row, "trajectory_id", f"{name} already appears on {table.unit} {line}; remove one"
            )
        rows[name] = row
    return rows


def _look_up_column(
    table: Table | None, names: Sequence[str], columns: tuple[str, ...]
) -> Sequence[str] | None:
    column = None if table is None else table.first_of(*columns)
    if table is None or column is None:
        return None
    rows, cells = _rows_by_trajectory_id(table), table.columns[column]
    for name in names:
        if name not in rows:
            raise UserError(f"{table.path}: no row for trajectory {name}; add it")
    return [cells[rows[name]] for name in names]


def _look_up_rewards(table: Table | None, names: Sequence[str]) -> Floats:
    column = None if table is None else table.first_of(*REWARD_COLUMNS)
    if table is None or column is None:
        return np.full(len(names), np.nan)
    rows = _rows_by_trajectory_id(table)
    values = np.append(table.scores(column), np.nan)
    return values[[rows.get(name, -1) for name in names]]


GROUPS_PER_CHUNK = 64


def _call_times(table: Table, rows: Ints, first_turn: Ints) -> tuple[Floats, Floats] | None:
    """Return the start and end times of each turn's LLM call. A trajectory missing any time gets NaN starts."""
    if not any(map(table.has, _CALL_TIMES)):
        return None
    table.require(*_CALL_TIMES)
    start_s, end_s = (table.floats(name, required=False)[rows] for name in _CALL_TIMES)
    if len(wrong := np.flatnonzero(end_s < start_s)):
        problem = f"{end_s[wrong[0]]} is before the call's start, {start_s[wrong[0]]}; correct one of them"
        raise table.error(int(rows[wrong[0]]), _CALL_TIMES[1], problem)
    lacking = np.logical_or.reduceat(np.isnan(start_s + end_s), first_turn[:-1])
    return np.where(np.repeat(lacking, np.diff(first_turn)), np.nan, start_s), end_s


def _in_call_order(table: Table, rows: Ints, first_turn: Ints) -> Ints:
    """Return the table's `rows` with each trajectory's turns in the order in which their calls began."""
    if (times := _call_times(table, rows, first_turn)) is None:
        return rows
    owner = np.repeat(np.arange(len(first_turn) - 1), np.diff(first_turn))
    return rows[np.lexsort((np.nan_to_num(times[0]), owner))]


def _turns_back_of(table: Table, rows: Ints, first_turn: Ints) -> Ints | None:
    """Return how many turns ago each turn's agent made its previous call, or None if no episode has two agents."""
    if not table.has(AGENT):
        return None
    owner = np.repeat(np.arange(len(first_turn) - 1), np.diff(first_turn))
    keys = owner * len(rows) + table.codes(AGENT)[1][rows]
    order = np.argsort(keys, kind="stable")
    back = np.zeros(len(rows), dtype=np.int64)
    back[order[1:]] = np.diff(order) * (np.diff(keys[order]) == 0)
    return back if (back == 0).sum() >= len(first_turn) else None


def _timed_waits(
    table: Table, rows: Ints, first_turn: Ints, turns_back: Ints | None, latency_s: Floats
) -> tuple[Floats, Floats | None]:
    """Derive the wait after each turn, and `Chunk.overlap_s`, from the LLM call times if the table has them.

    A wait is the time in which none of the episode's calls runs, so simultaneous waits of agents count once.

    Args:
        latency_s: The recorded tool latencies, or NaN. They are kept for last turns and single-agent episodes.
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
