"""Readers for public LLM serving traces (one row per request) and `vllm bench serve` results."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final

import numpy as np

from libra.core.errors import Key, UserError
from libra.core.findings import Finding, counted
from libra.system.tables.names import find_name, items_of, value_at
from libra.system.tables.reader import RowFilter, TableFile
from libra.system.tables.table import Cells, Table
from libra.workloads.arrivals import read_arrivals
from libra.workloads.formats.trace import BLOCK_TOKENS, TOKEN_COLUMNS, ReadOptions, TimeUnit, Trace
from libra.workloads.table import Ints, Prefix


@dataclass(frozen=True)
class ServingFormat:
    """The column layout of an LLM serving trace format.

    Attributes:
        columns: Maps Libra's column names to the format's.
        optional: The keys of `columns` that a file may lack.
        marks_failures: Whether zero output tokens means that a request failed.
    """

    name: str
    columns: Mapping[str, str]
    optional: tuple[str, ...] = ()
    time_unit: TimeUnit | None = None
    block_tokens: int = BLOCK_TOKENS
    marks_failures: bool = False

    def fits(self, file: TableFile) -> bool:
        """Return whether the file has all of this format's required columns."""
        needed = [theirs for ours, theirs in self.columns.items() if ours not in self.optional]
        return all(find_name(name, file.names) for name in needed)


def _columns(time: str, prompt: str, output: str, **more: str) -> dict[str, str]:
    return {"t": time, "prompt_tokens": prompt, "output_tokens": output, **more}


_COLUMNS_WITH_HASHES: Final = _columns("timestamp", "input_length", "output_length", hash_ids="hash_ids")
BAILIAN: Final = ServingFormat(
    "Bailian",
    _COLUMNS_WITH_HASHES | {"request_id": "chat_id", "parent_id": "parent_chat_id", "recorded_turn": "turn"},
    optional=("hash_ids", "recorded_turn"),
    block_tokens=16,
)
SERVING_FORMATS: Final = (
    ServingFormat("Azure", _columns("TIMESTAMP", "ContextTokens", "GeneratedTokens")),
    BAILIAN,
    ServingFormat(
        "BurstGPT", _columns("Timestamp", "Request tokens", "Response tokens"), marks_failures=True
    ),
    ServingFormat("Mooncake", _COLUMNS_WITH_HASHES, time_unit="ms"),
    ServingFormat(
        "Vidur", _columns("arrived_at", "num_prefill_tokens", "num_decode_tokens"), optional=("t",)
    ),
)
"""The serving trace formats, in detection order. Bailian precedes Mooncake because it also has all of
Mooncake's columns.
"""

VLLM_BENCH: Final = ServingFormat(
    "vllm bench serve", _columns("start_times", "input_lens", "output_lens"), marks_failures=True
)


def playable(table: Table, form: ServingFormat, options: ReadOptions) -> Trace:
    """Build a trace from a table of requests, sorted by arrival and without empty or failed requests."""
    notes: list[Finding] = []
    column = table.first_of("t", "arrival_s")
    arrival_s = np.zeros(table.num_rows)
    if column is None:
        notes.append(Finding.note("no_arrivals", "no arrival times: all requests arrive at 0 s"))
    else:
        arrival_s, notes = read_arrivals(table, column, options.time_unit, form.time_unit or "s")
    empty = table.ints("prompt_tokens") == 0
    failed = (table.ints("output_tokens") == 0) & ~empty & form.marks_failures
    notes += counted(
        int(empty.sum()), Finding.detail("empty_requests", "requests with an empty prompt are left out")
    )
    notes += counted(
        int(failed.sum()), Finding.detail("failed_requests", "failed requests (no output) are left out")
    )
    rows = np.flatnonzero(~empty & ~failed)
    if not len(rows):
        raise UserError(f"{table.path}: all {table.num_rows} requests are empty or failed; use another trace")
    early = int((np.diff(arrival_s[rows]) < 0).sum())
    notes += counted(
        early,
        Finding.detail("sorted_arrivals", "requests arrive before the one above them: sorted by arrival"),
    )
    table = table.with_columns(t=arrival_s)
    if early or len(rows) < table.num_rows:
        if "request_id" not in table.columns:
            table = table.with_columns(request_id=np.arange(table.num_rows))
        table = table.take(rows[np.argsort(arrival_s[rows], kind="stable")])
    block_tokens = form.block_tokens if options.block_tokens == BLOCK_TOKENS else options.block_tokens
    return Trace(form.name, "requests", table, tuple(notes), block_tokens)


def is_vllm_bench(file: TableFile) -> bool:
    """Return whether the file is a `vllm bench serve` result, with or without per-request details."""
    return "input_lens" in file.names or {"completed", "total_input_tokens"} <= set(file.names)


def read_vllm_bench(file: TableFile, options: ReadOptions) -> Trace:
    """Read a `vllm bench serve` result, an object of per-request lists, as a request trace.

    Raises:
        UserError: Unless the file contains exactly one run, with per-request details.
    """
    (_, result), *others = islice(file.values(), 2)
    if others:
        raise UserError(f"{file.path}: holds several runs of vllm bench serve; keep one in the file")
    paths = {**VLLM_BENCH.columns, **options.columns}
    lists = {ours: value for ours, path in paths.items() if (value := value_at(result, path)) is not None}
    if not all(items_of(lists.get(name)) for name in TOKEN_COLUMNS):
        raise UserError(f"{file.path}: has totals but no requests; run vllm bench serve with --save-detailed")
    for ours in {**lists, **options.columns}:
        if len(items_of(lists.get(ours))) != len(lists["prompt_tokens"]):
            raise UserError(f"{file.path}: {paths[ours]} is not a list with one item a request; correct it")
    count = len(lists["prompt_tokens"][: options.limit])
    notes: list[Finding] = []
    rate = result.get("request_rate")
    if "t" not in lists and isinstance(rate, int | float) and 0 < rate < np.inf:
        lists["t"] = np.arange(count) / rate
        options = replace(options, time_unit=options.time_unit or "s")
        text = f"no start_times: requests arrive evenly at the recorded rate of {rate:g} a second"
        notes.append(Finding.note("no_arrivals", text))
    columns = {ours: values[:count] for ours, values in lists.items()}
    trace = playable(
        Table(file.path, columns, range(1, count + 1), "request", labels=paths), VLLM_BENCH, options
    )
    return replace(trace, findings=(*notes, *trace.findings))


class _Conversations:
    """An index that groups a serving trace's requests into conversations by their parent request ids.

    If two requests continue the same parent, the second starts a new conversation.
    """

    def __init__(self) -> None:
        self.count = 0
        self._last: dict[str, tuple[int, int]] = {}

    def add(self, request: str, parent: str, limit: int | None) -> tuple[int, int] | None:
        """Add a request and return its conversation and turn indices.

        Return None if the request would start a conversation beyond the first `limit`.
        """
        if parent in self._last:
            conversation, turn = self._last.pop(parent)
            self._last[request] = conversation, turn + 1
        elif self.count == limit:
            return None
        else:
            self._last[request] = self.count, 0
            self.count += 1
        return self._last[request]


def first_conversations(limit: int) -> Callable[[], RowFilter]:
    """Return a function that creates a row filter for a Bailian trace's first `limit` conversations."""

    def make() -> RowFilter:
        found = _Conversations()

        def keep(cells: Cells) -> Any:
            pairs = zip(cells["request_id"], cells["parent_id"], strict=True)
            return np.array([found.add(request, parent, limit) is not None for request, parent in pairs])

        return keep

    return make


def as_conversations(trace: Trace) -> Trace:
    """Join the requests of a Bailian serving trace into one multi-turn trajectory per conversation.

    The gap between consecutive requests is used as the user's response time.
    """
    table = trace.table
    requests, parents = table.text("request_id"), table.columns["parent_id"]
    found = _Conversations()
    owner, turn = np.array([found.add(*pair, None) for pair in zip(requests, parents, strict=True)]).T
    order = np.lexsort((turn, owner))
    follows = np.flatnonzero(turn[order] > 0)
    later, earlier = order[follows], order[follows - 1]
    firsts: list[int] = np.flatnonzero(turn == 0).tolist()
    arrival_s = table.floats("t", required=True)
    wait_s, tool = np.zeros(table.num_rows), np.full(table.num_rows, "", dtype=object)
    wait_s[earlier], tool[earlier] = arrival_s[later] - arrival_s[earlier], "user_reply"
    waits = "waits for the user are the time between two requests, which includes the recorded response"
    notes = counted(
        len(later), Finding.note("user_waits", waits, "kind: requests keeps the recorded times instead")
    )
    orphans = sum(parents[row] not in ("", "-1") for row in firsts)
    notes += counted(
        orphans,
        Finding.detail(
            "orphans", "requests whose parent is missing or already continued start a new trajectory"
        ),
    )
    turns = table.with_columns(
        trajectory_id=[requests[firsts[each]] for each in owner.tolist()],
        turn=turn,
        arrival_s=arrival_s,
        tool_name=tool,
        tool_latency_s=wait_s,
        tool_ok=np.ones(table.num_rows),
    )
    trace = replace(trace, kind="turns", table=turns, findings=(*trace.findings, *notes))
    if "hash_ids" not in table.columns:
        return trace
    prompt = table.ints("prompt_tokens")
    hashes = BlockHashes(table, prompt, trace.block_tokens)
    shared = np.full(table.num_rows, -1)
    for row, before in zip(later.tolist(), earlier.tolist(), strict=True):
        common = hashes.common_blocks(row, before)
        if common < prompt[before] // trace.block_tokens:
            shared[row] = common * trace.block_tokens
    openings = tuple(hashes.link(row, chain) for chain, row in enumerate(firsts))
    return replace(trace, shared_tokens=shared, openings=openings)


class BlockHashes:
    """An index for finding shared prompt prefixes from a trace's per-block token hashes (`hash_ids`).

    Raises:
        UserError: If most rows have too many or too few blocks for their prompt length.
    """

    def __init__(self, table: Table, prompt_tokens: Ints, block_tokens: int) -> None:
        self._offsets, self._ids = table.lists("hash_ids")
        self._prompt = prompt_tokens
        self._block_tokens = block_tokens
        # A radix tree. Each request owns its blocks from the point where it diverges from all earlier
        # requests.
        self._branches: dict[tuple[int, int, int], tuple[int, int]] = {}
        sizes = np.diff(self._offsets)
        misfits = (sizes > 0) & (np.abs(sizes - prompt_tokens / block_tokens) > 1)
        self.num_misfits = int(misfits.sum())
        if 2 * self.num_misfits > np.count_nonzero(sizes):
            likely = 2 ** round(np.log2(max(1.0, float(np.median(prompt_tokens[misfits] / sizes[misfits])))))
            row = int(np.argmax(misfits))
            raise UserError(
                f"{table.path}, {table.unit} {table.lines[row]}: {sizes[row]} hash_ids do not fit "
                f"{prompt_tokens[row]} tokens in blocks of {block_tokens}",
                fix=("set ", Key("workload.block_tokens"), f", probably to {likely}"),
            )

    def common_blocks(self, row: int, other: int) -> int:
        """Return how many leading token blocks the prompts of two trace rows have in common."""
        mine, theirs = self._hashes_of(row), self._hashes_of(other)
        length = min(len(mine), len(theirs))
        differing = np.flatnonzero(mine[:length] != theirs[:length])
        return int(differing[0]) if len(differing) else length

    def link(self, row: int, chain: int) -> Prefix:
        """Index the request at `row`, and return the prompt prefix that it shares with earlier requests.

        Args:
            chain: The request's id, by which later requests' prefixes will refer to it.
        """
        ids = self._hashes_of(row)
        parts: list[tuple[int, int]] = []
        owner, depth, tokens = -1, 0, 0
        while depth < len(ids):
            owner, owner_chain = self._branches.setdefault((owner, depth, int(ids[depth])), (row, chain))
            if owner == row:
                break
            depth = self.common_blocks(row, owner)
            end = min(depth * self._block_tokens, int(self._prompt[row]), int(self._prompt[owner]))
            if end > tokens:
                parts.append((owner_chain, end - tokens))
                tokens = end
        return tuple(parts)

    def _hashes_of(self, row: int) -> Ints:
        return self._ids[self._offsets[row] : self._offsets[row + 1]]
