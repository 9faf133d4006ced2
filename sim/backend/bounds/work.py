"""A rollout workload as arrays, and each kind of replica's per-token times, for computing lower bounds.

The arrays are collected as the simulator loads the workload. They include injected tool faults, so the bounds
apply to what the run could encounter. To limit memory, a workload of more than `MAX_TURNS` turns is not
stored and gets no bounds.

The sum of the per-token times is a lower bound on a replica's busy time under any batching. Take a step with B
decoding sequences and P prompt tokens. The decoding contexts total C tokens, of which U are not shared between
sequences. The step lasts as follows, where the other symbols are coefficients of the step-time model
(`sim.engine.cost`):

    P = 0    A(B) + c C
    P > 0    max(least, w + s B + l P) + c C + a (sum of the prompt tokens' positions)

Charge p seconds per decoded token, q per unshared token of its context, and r per prompt token. U is at most
KV, the cache's capacity in tokens. Charges (p, q, r) >= 0 thus never exceed a step's time if, for every
batch:

    A(B) >= p B + q KV    and    max(least, w + s B + l P) >= p B + q KV [B > 0] + r P

Such charges, plus the c and a terms, bound the engine time of any workload. Sequences share a step's base
time, so p falls as `max_num_seqs` grows. If the cache fills first, q dominates. Host time, admission and
pauses are not charged.

Choosing the charges is the dual of finding the best mix of batches. `best_token_times` searches a grid of them.
"""

from collections import Counter
from dataclasses import dataclass, fields
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.workloads.shaping.sequences import predecessors
from libra.workloads.table import Chunk, Floats, Ints, Prefix
from sim.backend.episodes import ChunkLists
from sim.engine.clock import TICKS_PER_S
from sim.engine.cost import CostTable
from sim.engine.spec import EngineSpec

MAX_TURNS: Final = 2_000_000
"""The most turns that are stored. At four numbers each, that is about 64 MB, and a hundred times the largest
benchmark.
"""

_PER_TURN: Final = ("owner", "prompt_tokens", "output_tokens", "kept_tokens")
_KV_SHARES: Final = np.linspace(0.0, 1.0, 9)
_DECODE_SHARES: Final = np.array([0.0, 0.5, 0.8, 0.9, 0.96, 1.0])
"""The search grid for the per-token bounds. `_KV_SHARES` are fractions of the largest valid charge per
unshared context token (q), and `_DECODE_SHARES` of the largest per decoded token (p) given q. Finer grids
gained less than 0.5 % on the benchmark layouts.
"""


@dataclass(frozen=True, slots=True)
class Work:
    """The token counts and tool times of a workload, as arrays over its trajectories and its turns.

    `owner`, `prompt_tokens`, `output_tokens` and `kept_tokens` have one entry per turn, and the other arrays
    have one per trajectory. Turns that overlap other turns are left out.

    Attributes:
        begin_s: The earliest time at which a turn can be submitted, after arrival and environment startup.
        tool_s: The total time of the tool calls, which run in sequence.
        last_tool_s: The time of the call that ends the episode.
        longest_tokens: The prompt plus output tokens of the longest turn.
        shared_tokens: The length of the prefix shared with other trajectories.
        group_tokens: The length of the prompt shared within its GRPO group, or 0 if no other member shares
            it. At least one member must prefill that prompt's full KV blocks before the last token.
        group_size: The number of trajectories that share that prompt.
        owner: The row of the turn's trajectory.
        kept_tokens: The length of the prompt prefix that may already be in the KV cache.
        is_source: Whether other trajectories start from this one's context, and so may prefill it.
    """

    begin_s: Floats
    tool_s: Floats
    last_tool_s: Floats
    longest_tokens: Ints
    shared_tokens: Ints
    group_tokens: Ints
    group_size: Ints
    owner: Ints
    prompt_tokens: Ints
    output_tokens: Ints
    kept_tokens: Ints
    trajectory_id: Ints
    is_source: npt.NDArray[np.bool_]

    @property
    def num_trajectories(self) -> int:
        """The number of trajectories."""
        return len(self.begin_s)

    def rows_of(self, trajectory_ids: Ints) -> Ints:
        """Return the row index of each given trajectory."""
        order = np.argsort(self.trajectory_id)
        return order[np.searchsorted(self.trajectory_id, trajectory_ids, sorter=order)]

    def servable(self, longest_request: int) -> "Work":
        """Return the workload without the trajectories that have a turn of over `longest_request` tokens.

        No replica accepts such a turn, so these trajectories can only be dropped.
        """
        kept = self.longest_tokens <= longest_request
        if kept.all():
            return self
        columns = {
            each.name: getattr(self, each.name)[kept[self.owner] if each.name in _PER_TURN else kept]
            for each in fields(self)
        }
        columns["owner"] = (np.cumsum(kept) - 1)[columns["owner"]]
        return Work(**columns)


class WorkColumns:
    """A builder that collects a workload's token counts and tool times, for computing makespan bounds."""

    def __init__(self, tool_timeout_s: float) -> None:
        self._timeout_s = tool_timeout_s
        self._parts: list[tuple[np.ndarray, ...]] = []  # Columns in the order of the fields of `Work`.
        self._sources: set[int] = set()  # Trajectories whose context is a prefix of other trajectories.
        self._num_trajectories = self._num_turns = 0

    def add(self, chunk: Chunk, columns: ChunkLists) -> None:
        """Append `chunk`, the workload's next batch of trajectories.

        Args:
            columns: The batch's per-turn data, with injected tool faults applied.
        """
        if not chunk.num_trajectories or self._num_turns > MAX_TURNS:
            return
        self._num_turns += chunk.num_turns
        if self._num_turns > MAX_TURNS:
            self._parts.clear()
            return
        first = chunk.first_turn[:-1]
        prompt, output = chunk.prompt_tokens, chunk.output_tokens
        tool_s = np.minimum(np.array(columns.tool_latency_s), self._timeout_s)
        shared, group, size = self._shared(chunk.prefix)
        # When a turn ends, its last token has no KV yet.
        context = (prompt + output)[predecessors(chunk.num_turns, chunk.turns_back)] - 1
        kept = np.minimum(chunk.prefix_tokens, context)
        kept[first] = shared
        owner = (
            np.repeat(np.arange(chunk.num_trajectories), np.diff(chunk.first_turn)) + self._num_trajectories
        )
        # The bounds put a trajectory's turns in sequence, so they hold only without calls that overlap others.
        serial = slice(None) if chunk.overlap_s is None else np.isnan(chunk.overlap_s)
        self._parts.append(
            (
                np.maximum(chunk.arrival_s, 0.0) + chunk.start_latency_s,
                np.add.reduceat(tool_s, first),
                tool_s[chunk.first_turn[1:] - 1],
                np.maximum.reduceat(prompt + output, first),
                shared,
                group,
                size,
                *(column[serial] for column in (owner, prompt, output, kept)),
                chunk.trajectory_id,
            )
        )
        self._num_trajectories += chunk.num_trajectories

    def _shared(self, prefixes: tuple[Prefix, ...]) -> tuple[Ints, Ints, Ints]:
        """Return per trajectory the tokens shared with any other, those shared with its group, and the group size."""
        members = Counter(prefix[0][0] for prefix in prefixes if prefix)
        shared, group, size = (np.zeros(len(prefixes), dtype=np.int64) for _ in range(3))
        for i, prefix in enumerate(prefixes):
            if not prefix:
                continue
            chain, tokens = prefix[0]
            self._sources.update(chain for chain, _ in prefix if chain >= 0)
            if len(prefix) == 1 and chain < 0 and members[chain] == 1:
                continue  # No other trajectory has this prompt.
            shared[i] = sum(count for _, count in prefix)
            if chain < 0 and members[chain] > 1:
                group[i], size[i] = tokens, members[chain]
        return shared, group, size

    def work(self) -> Work | None:
        """Return the collected workload, or None if it is empty or exceeds `MAX_TURNS`."""
        if not self._parts:
            return None
        *columns, ids = (np.concatenate(column) for column in zip(*self._parts, strict=True))
        is_source = np.isin(ids, np.fromiter(self._sources, dtype=np.int64, count=len(self._sources)))
        return Work(*columns, trajectory_id=ids, is_source=is_source)


@dataclass(frozen=True, slots=True)
class TokenTimes:
    """Per-token times, in seconds, whose sum over a workload is a lower bound on its engine time.

    Attributes:
        per_decode_s: Per decoded token (p).
        per_unshared_s: Per decoded token and unshared token of its context (q).
        per_prefill_s: Per prefilled token (r).
        per_context_s: Per decoded token and token of its context (c).
        per_attention_s: Per prefilled token and token before it (a).
    """

    per_decode_s: float
    per_unshared_s: float
    per_prefill_s: float
    per_context_s: float
    per_attention_s: float

    def work_s(self, amount: "Amount") -> float:
        """Return a lower bound on the seconds that one replica needs for the token totals in `amount`."""
        return (
            self.per_decode_s * amount.decode
            + self.per_unshared_s * amount.unshared
            + self.per_prefill_s * amount.prefill
            + self.per_context_s * amount.context
            + self.per_attention_s * amount.attention
        )


@dataclass(frozen=True, slots=True)
class Amount:
    """The token totals of a workload.

    Attributes:
        decode: The number of decoded tokens.
        unshared: The part of `context` that is not shared with other trajectories.
        prefill: The number of prefilled tokens.
        context: The sum of the decoded tokens' context lengths.
        attention: The sum of the prefilled tokens' positions.
    """

    decode: float
    unshared: float
    prefill: float
    context: float
    attention: float


def best_token_times(cost: CostTable, spec: EngineSpec, amount: Amount, fixed_s: float = 0.0) -> TokenTimes:
    """Grid-search for the per-token times that give the tightest lower bound on a workload's engine time.

    Args:
        amount: The workload's token totals.
        fixed_s: Seconds of every step that are not charged to any token.
    """
    batch = np.arange(1, spec.max_num_seqs + 1)
    decode = np.array(cost.base[1 : spec.max_num_seqs + 1], dtype=np.float64) / TICKS_PER_S - fixed_s
    context_s = min(cost.per_context[1 : spec.max_num_seqs + 1]) / TICKS_PER_S
    attention_s = cost.attention / 1000 / TICKS_PER_S
    kv_tokens = spec.num_blocks * spec.block_size
    mixed = _MixedSteps(cost, spec)
    mixed.seconds -= fixed_s
    found: list[TokenTimes] = []
    for kv_share in _KV_SHARES:
        held_s = kv_share * float(decode.min())  # The term q * KV.
        most_s = float(((decode - held_s) / batch).min())
        for decode_share in _DECODE_SHARES:
            per_decode_s = decode_share * most_s
            prefill_s = mixed.prefill_cost(per_decode_s, held_s)
            if prefill_s >= 0.0:
                found.append(TokenTimes(per_decode_s, held_s / kv_tokens, prefill_s, context_s, attention_s))
    return max(found, key=lambda token_times: token_times.work_s(amount))


class _MixedSteps:
    """The durations of engine steps that mix prefill and decode, without the costs that grow with context length."""

    def __init__(self, cost: CostTable, spec: EngineSpec) -> None:
        budget = spec.max_num_batched_tokens
        # A prefilling sequence counts toward `max_num_seqs` and uses at least one token of the budget.
        self.batch = np.arange(0, min(spec.max_num_seqs, budget))
        fixed = prefill_bases(cost, self.batch + 1) + cost.seq / TICKS_PER_S * self.batch
        token_s, least_s = cost.prefill_token / TICKS_PER_S, cost.least / TICKS_PER_S
        most = budget - self.batch
        bend = np.clip((least_s - fixed) / token_s, 1.0, most) if token_s > 0 else most.astype(np.float64)
        # Time per token is monotone in P on each side of the bend, so its minimum lies at an endpoint.
        self.tokens = np.stack([np.ones(len(most)), np.floor(bend), np.ceil(bend), most.astype(np.float64)])
        self.seconds: Floats = np.maximum(least_s, fixed + token_s * self.tokens)

    def prefill_cost(self, per_decode_s: float, held_s: float) -> float:
        """Return the most seconds that can be attributed to each prompt token without overstating any step.

        The result is negative if the two given times alone exceed a step's duration.

        Args:
            per_decode_s: The time already attributed to each decoded token (p).
            held_s: The time per step already attributed to a full KV cache (q * KV).
        """
        remaining_s = self.seconds - per_decode_s * self.batch - held_s * (self.batch > 0)
        return float((remaining_s / self.tokens).min())


def prefill_bases(cost: CostTable, tokens: npt.NDArray[np.int64]) -> Floats:
    """Return the minimum per-step overhead, in seconds, of a prefill step with at least `tokens` tokens."""
    least = np.minimum.accumulate(np.array(cost.prefill_base, dtype=np.float64)[::-1])[::-1]
    return least[np.minimum(tokens, len(least) - 1)] / TICKS_PER_S
