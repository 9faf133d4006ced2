"""A rollout workload as arrays of token counts and tool times, for computing lower bounds on run time.

The arrays are collected as the simulator loads the workload. They include injected tool faults, so the bounds
apply to what the run could encounter. To limit memory, a workload of more than `MAX_TURNS` turns is not
stored and gets no bounds.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.workloads.shaping.sequences import predecessors
from libra.workloads.table import Chunk, Floats, Ints, Prefix
from sim.backend.episodes import ChunkLists

MAX_TURNS: Final = 2_000_000
"""The most turns that are stored. At five numbers each, that is about 80 MB, and a hundred times the largest
benchmark.
"""


@dataclass(frozen=True, slots=True)
class Work:
    """The token counts and tool times of a workload, as arrays over its trajectories and its turns.

    `owner`, `prompt_tokens`, `output_tokens` and `kept_tokens` have one entry per turn, and the other arrays
    have one per trajectory.

    Attributes:
        begin_s: The earliest time at which a turn can be submitted, after arrival and environment startup.
        tool_s: The total time of the tool calls, which run in sequence.
        last_tool_s: The time of the call that ends the episode.
        longest_tokens: The prompt plus output tokens of the longest turn.
        shared_tokens: The length of the prefix shared with other trajectories.
        group_tokens: The length of the prompt shared within its GRPO group, or 0 if no other member shares
            it. At least one member must prefill that prompt's full KV blocks before the last token.
        group_size: The number of trajectories that share that prompt.
        is_source: Whether other trajectories start from this one's context, and so may prefill it.
        owner: The row of the turn's trajectory.
        kept_tokens: The length of the prompt prefix that may already be in the KV cache.
        trajectory_id: The ids, if known.
    """

    begin_s: Floats
    tool_s: Floats
    last_tool_s: Floats
    longest_tokens: Ints
    shared_tokens: Ints
    group_tokens: Ints
    group_size: Ints
    is_source: npt.NDArray[np.bool_]
    owner: Ints
    prompt_tokens: Ints
    output_tokens: Ints
    kept_tokens: Ints
    trajectory_id: Ints | None = None

    @property
    def num_trajectories(self) -> int:
        """The number of trajectories."""
        return len(self.begin_s)

    def rows_of(self, trajectory_ids: Ints) -> Ints:
        """Return the row index of each given trajectory."""
        assert self.trajectory_id is not None
        order = np.argsort(self.trajectory_id)
        return order[np.searchsorted(self.trajectory_id, trajectory_ids, sorter=order)]

    def servable(self, longest_request: int) -> "Work":
        """Return the workload without the trajectories that have a turn of over `longest_request` tokens.

        No replica accepts such a turn, so these trajectories can only be dropped.
        """
        kept = self.longest_tokens <= longest_request
        if kept.all():
            return self
        rows = kept[self.owner]
        renumbered = np.cumsum(kept) - 1
        of_trajectories = {
            name: getattr(self, name)[kept]
            for name in (
                "begin_s",
                "tool_s",
                "last_tool_s",
                "longest_tokens",
                "shared_tokens",
                "group_tokens",
                "group_size",
                "is_source",
            )
        }
        return Work(
            **of_trajectories,
            owner=renumbered[self.owner[rows]],
            prompt_tokens=self.prompt_tokens[rows],
            output_tokens=self.output_tokens[rows],
            kept_tokens=self.kept_tokens[rows],
            trajectory_id=None if self.trajectory_id is None else self.trajectory_id[kept],
        )


class WorkColumns:
    """A builder that collects a workload's token counts and tool times, for computing makespan bounds."""

    def __init__(self, tool_timeout_s: float) -> None:
        self._timeout_s = tool_timeout_s
        self._parts: list[tuple[np.ndarray, ...]] = []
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
                chunk.trajectory_id,
                np.maximum(chunk.arrival_s, 0.0) + chunk.start_latency_s,
                np.add.reduceat(tool_s, first),
                tool_s[chunk.first_turn[1:] - 1],
                np.maximum.reduceat(prompt + output, first),
                shared,
                group,
                size,
                *(column[serial] for column in (owner, prompt, output, kept)),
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
        ids, *columns = (np.concatenate(column) for column in zip(*self._parts, strict=True))
        is_source = np.isin(ids, np.fromiter(self._sources, dtype=np.int64, count=len(self._sources)))
        begin_s, tool_s, last_tool_s, longest, shared, group, size, owner, prompt, output, kept = columns
        return Work(
            begin_s,
            tool_s,
            last_tool_s,
            longest,
            shared,
            group,
            size,
            is_source,
            owner,
            prompt,
            output,
            kept,
            ids,
        )
