"""Reads recorded engine traces: closed-loop multi-turn trajectories and open-loop request logs.

Both become a `Trace`, sorted by each trajectory's first submission and then by turn. Traces with missing
turns or out-of-order times are rejected, because their waits cannot be derived.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from libra.core.errors import UserError
from libra.cost.serving.fit import TRACE_COLUMNS
from libra.system.tables.reader import read_table
from libra.system.tables.table import Table
from libra.workloads.table import Floats, Ints

REQUEST_COLUMNS = ("prompt_tokens", "output_tokens", "queued_s", "first_token_s", "last_token_s")
_CLOCK_SLACK_S = 0.001
"""The tolerance for out-of-order timestamps, which different client tasks round to five decimals."""


@dataclass(frozen=True, slots=True)
class Trace:
    """The recorded requests of one inference engine, as arrays with one entry per turn.

    Attributes:
        first_turn: The offset of each trajectory's first turn, followed by the total count.
        cached_tokens: Prefix cache hits, or -1 if not recorded.
        ttft_s: The time from `submit_s` to the first token.
        latency_s: The time from `submit_s` to the last token.
        wait_s: The tool latency and client delay after the turn.
        open_loop: Whether trajectories start at `submit_s`, rather than when a client slot is free.
    """

    path: Path
    first_turn: Ints
    submit_s: Floats
    prompt_tokens: Ints
    output_tokens: Ints
    cached_tokens: Ints
    ttft_s: Floats
    latency_s: Floats
    wait_s: Floats
    open_loop: bool

    @property
    def num_trajectories(self) -> int:
        """The number of trajectories."""
        return len(self.first_turn) - 1


def read_turn_trace(path: Path) -> Trace:
    """Read a table of multi-turn trajectories with the columns `TRACE_COLUMNS`.

    A turn's wait is the gap until the trajectory's next submission. After the last turn, it is the tool
    latency plus the median client delay of the other turns.

    Raises:
        UserError: If a column or turn is missing, or times are out of order.
    """
    table = read_table(path, TRACE_COLUMNS)
    table.require(*TRACE_COLUMNS)
    names, turn = table.text("trajectory_id"), table.ints("turn")
    submit = table.floats("submit_s", required=True)
    order, first_turn = _order(table, names, turn, submit)
    ttft = table.floats("ttft_s", required=True)
    latency = _read_times_not_before(table, "latency_s", ttft, "ttft_s")[order]
    tool = table.floats("tool_latency_s", required=True)[order]
    submit = submit[order]
    wait = np.full(len(order), np.nan)
    wait[:-1] = submit[1:] - (submit + latency)[:-1]
    last = first_turn[1:] - 1
    wait[last] = np.nan
    early = wait < -_CLOCK_SLACK_S
    if early.any():
        row = int(order[int(np.argmax(early)) + 1])
        raise table.error(
            row, "submit_s", "before the end of the trajectory's previous turn; correct the times"
        )
    own = np.nanmedian(wait - tool) if np.isfinite(wait).any() else 0.0
    wait[last] = tool[last] + max(0.0, float(own))
    return Trace(
        path=path,
        first_turn=first_turn,
        submit_s=submit,
        prompt_tokens=table.ints("prompt_tokens", minimum=1)[order],
        output_tokens=table.ints("output_tokens", minimum=1)[order],
        cached_tokens=table.ints("cached_tokens")[order],
        ttft_s=ttft[order],
        latency_s=latency,
        wait_s=np.maximum(wait, 0.0),
        open_loop=False,
    )


def read_request_log(path: Path, gpu: str, model: str, tp: int) -> Trace:
    """Read a log of single-turn requests with the columns `REQUEST_COLUMNS`.

    If the columns `hw`, `model` or `tp` exist, only matching rows are kept. `queued_s` is the submission
    time.

    Raises:
        UserError: If a column is missing, no row matches, or times are out of order.
    """
    table = read_table(path, REQUEST_COLUMNS)
    table.require(*REQUEST_COLUMNS)
    chosen = np.ones(table.num_rows, dtype=np.bool_)
    for column, wanted in (("hw", gpu), ("model", model), ("tp", str(tp))):
        if column in table.columns:
            cells = table.text(column)
            chosen &= np.array([cell == wanted for cell in cells])
    if not chosen.any():
        engines = sorted({_engine_of(table, row) for row in range(table.num_rows)})
        raise UserError(f"{path}: no request of {model} on {gpu} at tp {tp}; it holds {', '.join(engines)}")
    submit = table.floats("queued_s", required=True)
    first = _read_times_not_before(table, "first_token_s", submit, "queued_s")
    last = _read_times_not_before(table, "last_token_s", first, "first_token_s")
    rows = np.flatnonzero(chosen)
    backwards = np.diff(submit[rows]) < 0
    if backwards.any():
        row = int(rows[int(np.argmax(backwards)) + 1])
        raise table.error(row, "queued_s", "earlier than the request before it; sort the log by queued_s")
    count = len(rows)
    return Trace(
        path=path,
        first_turn=np.arange(count + 1),
        submit_s=submit[rows],
        prompt_tokens=table.ints("prompt_tokens", minimum=1)[rows],
        output_tokens=table.ints("output_tokens", minimum=1)[rows],
        cached_tokens=np.full(count, -1),
        ttft_s=(first - submit)[rows],
        latency_s=(last - submit)[rows],
        wait_s=np.zeros(count),
        open_loop=True,
    )


def _order(table: Table, names: Sequence[str], turn: Ints, submit_s: Floats) -> tuple[Ints, Ints]:
    """Return the row indices sorted by trajectory start and turn, and the offset of each trajectory."""
    starts: dict[str, float] = {}
    for name, at in zip(names, submit_s.tolist(), strict=True):
        starts[name] = min(at, starts.get(name, at))
    rank = {name: place for place, name in enumerate(sorted(starts, key=lambda name: (starts[name], name)))}
    places = np.array([rank[name] for name in names])
    order = np.lexsort((turn, places))
    counts = np.bincount(places)
    first_turn = np.concatenate([[0], np.cumsum(counts)])
    expected = np.arange(len(order)) - np.repeat(first_turn[:-1], counts)
    wrong = turn[order] != expected
    if wrong.any():
        at = int(np.argmax(wrong))
        row = int(order[at])
        raise table.error(
            row,
            "turn",
            f"{turn[row]} where turn {expected[at]} of {names[row]!r} belongs; the trace has a missing or "
            "repeated turn",
        )
    return order, first_turn


def _read_times_not_before(table: Table, name: str, earlier: Floats, earlier_name: str) -> Floats:
    """Read the time column `name`, and raise an error if any value precedes that in `earlier`."""
    values = table.floats(name, required=True)
    wrong = values < earlier - 1e-9
    if wrong.any():
        row = int(np.argmax(wrong))
        raise table.error(
            row, name, f"{values[row]:g} is before {earlier_name} {earlier[row]:g}; correct the times"
        )
    return values


def _engine_of(table: Table, row: int) -> str:
    cells = {name: table.columns[name][row] for name in ("model", "hw", "tp") if name in table.columns}
    return f"{cells.get('model', '?')} on {cells.get('hw', '?')} at tp {cells.get('tp', '?')}"
