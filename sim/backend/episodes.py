"""The simulator's ground truth about the future turns and tool calls of each live trajectory.

Only oracle policies can read this data, through `sim.backend.foresight`. Others learn a turn's length when the turn
ends, and a tool's latency when the tool returns.
"""

import itertools

from libra.core.ids import ToolStatus, TrajectoryId
from libra.workloads.table import TOOL_STATUS_CODES, Chunk
from sim.engine.base import Path, leading

_STATUS = tuple(ToolStatus(code) for code in TOOL_STATUS_CODES)


class ChunkLists:
    """The per-turn data of a batch of trajectories as Python lists, which index ten times faster than arrays."""

    __slots__ = (
        "fork_lengths",
        "output_tokens",
        "overlap_s",
        "payload_tokens",
        "prefix_tokens",
        "prompt_tokens",
        "tool",
        "tool_latency_s",
        "tool_names",
        "tool_status",
        "turns_back",
    )

    def __init__(self, chunk: Chunk) -> None:
        self.prompt_tokens: list[int] = chunk.prompt_tokens.tolist()
        self.output_tokens: list[int] = chunk.output_tokens.tolist()
        self.prefix_tokens: list[int] = chunk.prefix_tokens.tolist()
        self.payload_tokens: list[int] = chunk.payload_tokens.tolist()
        self.tool: list[int] = chunk.tool.tolist()
        self.tool_latency_s: list[float] = chunk.tool_latency_s.tolist()
        self.tool_status: list[ToolStatus] = [_STATUS[code] for code in chunk.tool_status.tolist()]
        self.tool_names = chunk.tool_names
        self.turns_back: list[int] = [] if chunk.turns_back is None else chunk.turns_back.tolist()
        self.overlap_s: list[float] = [] if chunk.overlap_s is None else chunk.overlap_s.tolist()
        self.fork_lengths: dict[int, list[int]] = {}


class Episode:
    """The simulator's state for one trajectory: its workload data, its progress and its prefix-cache keys.

    Attributes:
        row: The index of its first turn in `columns`, the per-turn data of a batch of trajectories.
        num_generated: The tokens of the current turn that failed attempts have left in the context.
        num_submitted: The number of turns that the controller has submitted, if calls may overlap.
        paths: The prefix-cache keys of each turn so far, if several agents take turns.
        ranked_on: The last replica with data-parallel attention that it ran on.
        rank: Its data-parallel rank on that replica.
    """

    __slots__ = (
        "columns",
        "dropped",
        "forked_tokens",
        "group_id",
        "num_generated",
        "num_submitted",
        "num_turns",
        "path",
        "paths",
        "rank",
        "ranked_on",
        "reward",
        "row",
        "start_latency_s",
        "trajectory_id",
    )

    def __init__(
        self,
        trajectory_id: TrajectoryId,
        group_id: int,
        columns: ChunkLists,
        row: int,
        num_turns: int,
        start_latency_s: float,
        reward: float,
        path: Path,
    ) -> None:
        self.trajectory_id = trajectory_id
        self.group_id = group_id
        self.columns = columns
        self.row = row
        self.num_turns = num_turns
        self.start_latency_s = start_latency_s
        self.reward = reward
        self.path = path
        self.paths: list[Path] | None = None
        self.num_generated = 0
        self.num_submitted = 0
        self.dropped = False
        self.forked_tokens = 0
        self.rank = 0
        self.ranked_on = -1


class Forks:
    """Gives a trajectory a new prefix-cache key if its history is rewritten, so the changed part is a cache miss."""

    __slots__ = ("_ids",)

    def __init__(self) -> None:
        self._ids = itertools.count(-(1 << 60))

    def enter_turn(self, episode: Episode, turn: int, block_size: int) -> None:
        """Give the changed part of the context a new prefix-cache key, if this turn's prompt rewrites history."""
        columns, row = episode.columns, episode.row + turn
        if not columns.turns_back:
            episode.path = self._continued(episode.path, columns, row, 1, block_size)
            return
        paths = episode.paths = episode.paths or [episode.path]
        while len(paths) <= turn:
            row = episode.row + len(paths)
            back = columns.turns_back[row]
            paths.append(self._continued(paths[-max(1, back)], columns, row, back, block_size))
        episode.path = paths[turn]

    def _continued(self, path: Path, columns: ChunkLists, row: int, back: int, block_size: int) -> Path:
        kept = columns.prefix_tokens[row]
        if back and kept >= columns.prompt_tokens[row - back] + columns.output_tokens[row - back]:
            return path
        return (*leading(path, kept // block_size), (next(self._ids), 0))


def path_of(prefix: tuple[tuple[int, int], ...], own_chain: int, block_size: int) -> Path:
    """Return the prefix-cache keys of a trajectory's first prompt, as (id, full KV blocks) pairs.

    A block that straddles two parts of the prompt belongs to the later part.

    Args:
        prefix: The (id, tokens) of each leading part that other trajectories share.
        own_chain: The id for the trajectory's own tokens, which becomes the last entry.
    """
    path: list[tuple[int, int]] = []
    tokens = blocks = 0
    for chain, chain_tokens in prefix:
        tokens += chain_tokens
        full = tokens // block_size
        path.append((chain, full - blocks))
        blocks = full
    path.append((own_chain, 0))
    return tuple(path)
