"""The work of a rollout as columns: what each trajectory needs, whoever serves it.

Collected chunk by chunk as the world opens them, tool faults included, so a bound is on what the run could meet.
Memory: `MAX_TURNS` turns of five numbers; a larger workload has no bound.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.workloads.table import Chunk, Floats, Ints, Prefix
from sim.model.world.episodes import ChunkLists

MAX_TURNS: Final = 2_000_000
"""About 80 MB of columns, a hundred times the largest benchmark."""


@dataclass(frozen=True, slots=True)
class Work:
    """n trajectories, m turns.

    Trajectories: begin_s, before which no turn can be submitted (arrival and start); tool_s, all tool calls in
    sequence; last_tool_s, the one that ends the episode; longest_tokens, prompt and output of its longest turn;
    shared_tokens, leading tokens that others have, too; group_tokens, those of them that its group of `group_size`
    shares, of which somebody computes every full block before the last token (0 where that is nobody's account);
    is_source, whether others may compute its context for it; trajectory_id, if known.
    Turns: owner, row of its trajectory; prompt_tokens; output_tokens; kept_tokens, leading tokens of the prompt whose
    KV may exist already.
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
        """n."""
        return len(self.begin_s)

    def rows_of(self, trajectory_ids: Ints) -> Ints:
        """Return the rows of some of its trajectories."""
        assert self.trajectory_id is not None
        order = np.argsort(self.trajectory_id)
        return order[np.searchsorted(self.trajectory_id, trajectory_ids, sorter=order)]

    def servable(self, longest_request: int) -> "Work":
        """Without trajectories that have a turn longer than any replica takes: those can only be dropped."""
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
    """Takes a workload's chunks and gives its `Work`."""

    def __init__(self, tool_timeout_s: float) -> None:
        self._timeout_s = tool_timeout_s
        self._parts: list[tuple[np.ndarray, ...]] = []
        self._sources: set[int] = set()  # trajectories whose context others begin with
        self._num_trajectories = self._num_turns = 0

    def add(self, chunk: Chunk, columns: ChunkLists) -> None:
        """The next chunk; `columns`: its turns as the world plays them."""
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
        # KV of the newest token does not exist yet when its turn ends.
        context = np.concatenate([[1], (prompt + output)[:-1]]) - 1
        kept = np.minimum(chunk.prefix_tokens, context)
        kept[first] = shared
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
                np.repeat(np.arange(chunk.num_trajectories), np.diff(chunk.first_turn))
                + self._num_trajectories,
                prompt,
                output,
                kept,
            )
        )
        self._num_trajectories += chunk.num_trajectories

    def _shared(self, prefixes: tuple[Prefix, ...]) -> tuple[Ints, Ints, Ints]:
        """Shared leading tokens, those of the group's own prompt, and how many share that; see `Work`."""
        members = Counter(prefix[0][0] for prefix in prefixes if prefix)
        shared, group, size = (np.zeros(len(prefixes), dtype=np.int64) for _ in range(3))
        for i, prefix in enumerate(prefixes):
            if not prefix:
                continue
            chain, tokens = prefix[0]
            self._sources.update(chain for chain, _ in prefix if chain >= 0)
            if len(prefix) == 1 and chain < 0 and members[chain] == 1:
                continue  # a prompt that only this trajectory has
            shared[i] = sum(count for _, count in prefix)
            if chain < 0 and members[chain] > 1:
                group[i], size[i] = tokens, members[chain]
        return shared, group, size

    def work(self) -> Work | None:
        """All of it; None where there was nothing, or too much to keep."""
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
