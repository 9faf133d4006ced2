"""The columnar data types that describe a workload independently of any scheduling decision.

The columns give the trajectories, their prompt and output lengths, and their tool outcomes and latencies.
They are identical for all policies in a comparison. Policies see the resulting events; only an oracle looks ahead,
through `Foresight`.

A workload is read in batches of trajectories (`Chunk`), so a synthetic one of a million trajectories need not be in
memory at once. Batch boundaries depend only on the source, never on the consumer.
"""

from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from libra.core.ids import Supply

Ints = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]

TOOL_STATUS_CODES = ("success", "failure", "timeout")
"""The tool call outcomes, indexed by `Chunk.tool_status`."""

AGENT_COLUMNS = ("turns_back", "overlap_s")
"""The per-turn columns of `Chunk` that only episodes with several agents need."""

Prefix = tuple[tuple[int, int], ...]
"""The leading context that a trajectory shares with others, as ordered (chain id, token count) pairs.

A chain id identifies where the tokens come from: `-1 - group_id` for the prompt that a GRPO group shares, or
an earlier trajectory's id for that trajectory's own tokens. Tokens after the prefix belong to the
trajectory's own chain.
"""


@dataclass(frozen=True, slots=True)
class Chunk:
    """A batch of whole trajectory groups from a workload, stored as columns.

    The columns from `prompt_tokens` to `payload_tokens`, `turns_back` and `overlap_s` have one entry per turn.
    The others, except `first_turn` and `tool_names`, have one per trajectory.

    Attributes:
        trajectory_id: An id that is unique within the run.
        group_size: The number of samples in the group.
        arrival_s: The earliest start time, or 0 if prompts are fetched on demand.
        start_latency_s: The environment's startup time.
        reward: The reward, or NaN if unknown.
        source_id: The trajectory's id in the dataset.
        prefix: The leading prompt tokens shared with other trajectories, as (origin id, token count) pairs.
        first_turn: Offsets, such that trajectory i has the turns `first_turn[i]:first_turn[i + 1]`.
        prompt_tokens: The length of the turn's whole prompt.
        output_tokens: The number of tokens to generate, at least 1.
        prefix_tokens: The leading prompt tokens that match the previous turn's prompt plus output. For a
            first turn, the total tokens in `prefix`.
        tool: The tool called after the turn, as an index into `tool_names`. The last turn's call ends the
            episode (reward computation or submission), and its latency elapses before the trajectory
            finishes.
        tool_latency_s: The tool call's latency.
        tool_status: The tool call's outcome, as an index into `TOOL_STATUS_CODES`.
        payload_tokens: The size of the tool result.
        forked_tokens: The tokens trained on in addition to the final context. None means all zeros.
        data_source: The prompt's dataset or environment, or None if unknown.
        turns_back: How many turns ago the turn's agent made its previous call, to which `prefix_tokens` then
            refers, or 0 for an agent's first call. None if each trajectory has one agent.
        overlap_s: For a call that overlaps another agent's, the time from the end of its own agent's previous
            call to its start. An agent's first call counts from the start of the turn before. NaN for all
            other calls, and None if no calls overlap.
    """

    trajectory_id: Ints
    group_id: Ints
    prompt_id: Ints
    sample_index: Ints
    group_size: Ints
    arrival_s: Floats
    start_latency_s: Floats
    reward: Floats
    source_id: tuple[str, ...]
    prefix: tuple[Prefix, ...]
    first_turn: Ints
    prompt_tokens: Ints
    output_tokens: Ints
    prefix_tokens: Ints
    tool: Ints
    tool_latency_s: Floats
    tool_status: Ints
    payload_tokens: Ints
    tool_names: tuple[str, ...]
    forked_tokens: Ints | None = None
    data_source: tuple[str, ...] | None = None
    turns_back: Ints | None = None
    overlap_s: Floats | None = None

    @property
    def num_trajectories(self) -> int:
        """Number of trajectories."""
        return len(self.trajectory_id)

    @property
    def num_turns(self) -> int:
        """Number of turns."""
        return len(self.prompt_tokens)


def agent_columns(turns: Any, rows: Any) -> dict[str, Any]:
    """Return the multi-agent columns (`turns_back`, `overlap_s`) that `turns` has, at `rows`, by name."""
    return {name: column[rows] for name in AGENT_COLUMNS if (column := getattr(turns, name)) is not None}


@dataclass(frozen=True, slots=True)
class TurnData:
    """The subset of `Chunk` columns needed for statistics, covering a whole trace."""

    group_id: Ints
    arrival_s: Floats
    reward: Floats
    first_turn: Ints
    prompt_tokens: Ints
    output_tokens: Ints
    tool: Ints
    tool_latency_s: Floats
    tool_status: Ints
    payload_tokens: Ints
    tool_names: tuple[str, ...]
    prefix_tokens: Ints | None = None
    turns_back: Ints | None = None
    overlap_s: Floats | None = None
    forked_tokens: Ints | None = None
    data_source: tuple[str, ...] | None = None


class WorkloadSource(Protocol):
    """A single-pass reader that returns a workload's trajectories in order, one batch (`Chunk`) at a time."""

    supply: Supply

    def next_chunk(self) -> Chunk | None:
        """Return the next chunk of trajectories, or None at the end."""
        ...
