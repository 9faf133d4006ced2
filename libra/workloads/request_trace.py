"""Request traces as workloads. Each request is a single-turn trajectory with its own arrival time.

Shared prompt prefixes are known exactly if the trace has block hashes (`hash_ids`). Otherwise, they are
estimated from its counts of reused blocks.
"""

from bisect import bisect_left, insort
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import numpy as np

from libra.core.errors import UserError
from libra.core.findings import Finding, counted
from libra.core.ids import Supply
from libra.system.tables.table import Table
from libra.workloads.arrivals import rebased
from libra.workloads.formats.detect import read_trace
from libra.workloads.formats.serving import BlockHashes
from libra.workloads.formats.trace import BLOCK_TOKENS, TIME_COLUMNS, ReadOptions, TimeUnit, Trace
from libra.workloads.shaping.limits import check_limits, truncated_prefix
from libra.workloads.table import Chunk, Floats, Ints, Prefix, TurnData

REQUESTS_PER_CHUNK = 1024


@dataclass(frozen=True)
class RequestTraceWorkload:
    """A workload that replays a file of timed inference requests."""

    kind: Literal["requests"] = "requests"
    path: str = ""
    """The trace in any [known format](formats.md), relative to the experiment file."""
    rate_scale: float = 1.0
    """Multiplier for the arrival rate."""
    limit: int | None = None
    """Read only this many requests from the start of the file; null means all."""
    block_tokens: int = BLOCK_TOKENS
    """Tokens per block in `hash_ids` or `reused_prefix_blocks`. If left at its default, Bailian traces use 16."""
    columns: dict[str, str] = field(default_factory=dict[str, str], hash=False)
    """A map from Libra's column names to the file's names or dotted paths, as in `{prompt_tokens: usage.input}`."""
    time_unit: TimeUnit | None = None
    """Unit of numeric arrival times; null means milliseconds for Mooncake and otherwise seconds."""
    rebase_times: bool = True
    """Whether to shift arrival times to start at 0 if the first arrival is later than 1 s."""
    max_new_tokens: int | None = None
    """Maximum output tokens per trajectory, summed over its turns. Longer trajectories are truncated."""
    max_context_tokens: int | None = None
    """Context length at which a trajectory is truncated; null means no limit."""
    num_epochs: int = 1
    """Number of passes over the trace, each in the same order."""

    def __post_init__(self) -> None:
        """Raise `UserError` if a setting is invalid."""
        check_limits(self, "limit", "block_tokens")
        if not self.path:
            raise UserError("missing; name the file of the request trace", key="workload.path")
        if not 0 < self.rate_scale < np.inf:
            raise UserError(f"must be above 0, got {self.rate_scale}", key="workload.rate_scale")


class RequestTraceSource:
    """A workload source that yields a trace's requests in arrival order.

    Args:
        trace: The parsed file, if it has already been read.

    Attributes:
        findings: What was assumed or filled in.
    """

    supply = Supply.PUSH

    def __init__(self, config: RequestTraceWorkload, *, base_dir: Path, trace: Trace | None = None) -> None:
        options = ReadOptions(config.columns, config.limit, None, config.time_unit, config.block_tokens)
        trace = trace or read_trace(base_dir / config.path, "requests", options)
        table = trace.table
        arrival_s, self._prompt, self._output, notes = read_requests(table)
        self.findings = [*trace.findings, *notes]
        self._arrival_s = (
            rebased(arrival_s, self.findings) if config.rebase_times else arrival_s
        ) / config.rate_scale
        self._names = table.columns.get("request_id")
        self._hashes: BlockHashes | None = None
        self._prefixes: list[Prefix] = []
        if "hash_ids" in table.columns:
            self._hashes = BlockHashes(table, self._prompt, trace.block_tokens)
            what = f"requests have more or fewer hash_ids than blocks of {trace.block_tokens} tokens"
            self.findings += counted(self._hashes.num_misfits, Finding.detail("misfit_hashes", what))
        else:
            self._prefixes = link_prefixes(
                table, self._prompt, self._output, trace.block_tokens, self.findings
            )
            if any(self._prefixes):
                text = (
                    "shared prefixes are guessed from reused_prefix_blocks, which can overstate cache hits "
                    "several times"
                )
                self.findings.append(Finding.note("guessed_prefixes", text, "a trace with hash_ids is exact"))
        self._num = table.num_rows
        self._next = 0

    def turn_data(self) -> TurnData:
        """Return the columns of all requests at once, for computing statistics."""
        num = self._num
        zeros = np.zeros(num, dtype=np.int64)
        return TurnData(
            group_id=np.arange(num),
            reward=np.full(num, np.nan),
            first_turn=np.arange(num + 1),
            prompt_tokens=self._prompt,
            output_tokens=self._output,
            tool=zeros,
            tool_latency_s=np.zeros(num),
            tool_status=zeros,
            payload_tokens=zeros,
            tool_names=("end",),
            arrival_s=self._arrival_s,
        )

    def next_chunk(self) -> Chunk | None:
        """Return the next chunk of up to 1,024 requests, or None at the end."""
        start, stop = self._next, min(self._next + REQUESTS_PER_CHUNK, self._num)
        if start == stop:
            return None
        self._next = stop
        num = stop - start
        ids = np.arange(start, stop)
        zeros = np.zeros(num, dtype=np.int64)
        prefixes = self._prefixes[start:stop]
        if self._hashes is not None:
            prefixes = [self._hashes.link(row, row) for row in range(start, stop)]
        return Chunk(
            trajectory_id=ids,
            group_id=ids,
            prompt_id=ids,
            sample_index=zeros,
            group_size=np.ones(num, dtype=np.int64),
            arrival_s=self._arrival_s[start:stop],
            start_latency_s=np.zeros(num),
            reward=np.full(num, np.nan),
            source_id=tuple(map(str, range(start, stop)) if self._names is None else self._names[start:stop]),
            prefix=tuple(prefixes),
            first_turn=np.arange(num + 1),
            prompt_tokens=self._prompt[start:stop],
            output_tokens=self._output[start:stop],
            prefix_tokens=np.array([sum(n for _, n in prefix) for prefix in prefixes], dtype=np.int64),
            tool=zeros,
            tool_latency_s=np.zeros(num),
            tool_status=zeros,
            payload_tokens=zeros,
            tool_names=("end",),
        )


def read_requests(table: Table) -> tuple[Floats, Ints, Ints, list[Finding]]:
    """Return each request's arrival time, prompt tokens and output tokens, plus any notes.

    Raises:
        UserError: If a cell is invalid.
    """
    time_column = table.first_of(*TIME_COLUMNS)
    table.require(*(["t"] if time_column is None else []), "prompt_tokens", "output_tokens")
    column = time_column or "t"
    arrival_s = table.floats(column, required=True)
    back = np.flatnonzero(np.diff(arrival_s) < 0)
    if len(back):
        row = int(back[0]) + 1
        raise table.error(
            row,
            column,
            f"{arrival_s[row]:g} is before {arrival_s[row - 1]:g} of the request above; sort by arrival",
        )
    prompt, output = table.ints("prompt_tokens", minimum=1), table.ints("output_tokens")
    notes = counted(
        int((output == 0).sum()), Finding.detail("empty_outputs", "requests with 0 output tokens count as 1")
    )
    return arrival_s, prompt, np.maximum(output, 1), notes


def link_prefixes(
    table: Table, prompt: Ints, output: Ints, block_tokens: int, notes: list[Finding]
) -> list[Prefix]:
    """Estimate the prompt prefix that each request shares with earlier requests.

    The `reused_prefix_blocks` column says that a prompt's first n token blocks were seen before, but not in
    which request. That request is guessed, in order of preference:

    1. The latest request with n + 1 blocks, like a conversation's previous prompt with a partial last block.
    2. The latest of the shortest requests with at least n blocks.

    Sharing is transitive, so all requests with one system prompt resolve to the same origin. Without the
    column, all prefixes are empty.
    """
    num = len(prompt)
    if "reused_prefix_blocks" not in table.columns:
        return [()] * num
    reused = table.ints("reused_prefix_blocks").tolist()
    blocks = -(-prompt // block_tokens)
    if "blocks" in table.columns:
        blocks = table.ints("blocks")
    prefixes: list[Prefix] = []
    latest: dict[int, int] = {}
    sizes: list[int] = []
    unlinked = 0
    for row, (wanted, size) in enumerate(zip(reused, blocks.tolist(), strict=True)):
        prefix: Prefix = ()
        if wanted:
            at = bisect_left(sizes, wanted)
            parent = latest.get(wanted + 1, latest[sizes[at]] if at < len(sizes) else -1)
            if parent < 0:
                unlinked += 1
            else:
                context = int(prompt[parent] + output[parent])
                tokens = min(wanted * block_tokens, int(prompt[row]), context)
                # What the parent itself reuses comes first, and the rest is the parent's own.
                prefix = truncated_prefix((*prefixes[parent], (parent, tokens)), tokens)
        prefixes.append(prefix)
        if size not in latest:
            insort(sizes, size)
        latest[size] = row
    notes += counted(
        unlinked,
        Finding.detail(
            "unlinked_prefixes", "requests reuse more blocks than any earlier request has: not linked"
        ),
    )
    return prefixes
