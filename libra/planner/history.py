"""The lengths of recently finished trajectories, which are the planner's only view of the workload.

Trajectories without a length are rejected, because the planner would treat a zero as a short trajectory and
plan for the wrong workload. Only raw columns are stored, and the step time model's statistics are derived
from them.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np

from libra.core.errors import UserError
from libra.workloads.shaping.sequences import fork_lengths
from libra.workloads.table import Chunk, Floats, Ints, WorkloadSource

MAX_HISTORY: Final = 4096
"""The number of trajectories to plan from. It matches the planner in Libra's public artifact."""

LEAST_KEPT_SHARE: Final = 0.02
"""Plans assume that dynamic sampling keeps at least this share of the groups."""

GOLDEN: Final = 0.6180339887498949
"""The golden ratio minus 1, used for deterministic sampling. Its multiples modulo 1 are evenly spread and do
not align with any group size.
"""


@dataclass(frozen=True, slots=True, eq=False)
class TrajectorySizes:
    """Token counts and wait times of finished trajectories, as arrays ordered oldest first.

    Attributes:
        prompt_tokens: The length of the first prompt.
        context_tokens: The final context length, including prompts, tool results and outputs.
        output_tokens: The number of generated tokens.
        num_turns: The number of engine requests.
        waits_s: The time spent in environment start-up and tools, excluding queueing for their slots.
        start_s: The part of `waits_s` before the first turn. Defaults to 0.
        reward_s: The part of `waits_s` after the last turn. Defaults to 0.
        trained_tokens: The total length of the training sequences. Defaults to `context_tokens`.
        sequence_tokens: Their token-weighted mean length. Defaults to `context_tokens`.

    Raises:
        UserError: If a value is impossible for a finished trajectory. The message gives the first such entry.
    """

    prompt_tokens: Ints
    context_tokens: Ints
    output_tokens: Ints
    num_turns: Ints
    waits_s: Floats
    start_s: Floats = field(default_factory=lambda: np.zeros(0))
    reward_s: Floats = field(default_factory=lambda: np.zeros(0))
    trained_tokens: Ints = field(default_factory=lambda: np.zeros(0, dtype=np.int64))
    sequence_tokens: Ints = field(default_factory=lambda: np.zeros(0, dtype=np.int64))

    def __post_init__(self) -> None:
        for name in ("trained_tokens", "sequence_tokens"):
            if not len(getattr(self, name)):
                object.__setattr__(self, name, self.context_tokens)
        for name in ("start_s", "reward_s"):
            if not len(getattr(self, name)):
                object.__setattr__(self, name, np.zeros(len(self)))
        columns = [getattr(self, name) for name in self.__dataclass_fields__]
        if {column.shape for column in columns} != {(len(self.prompt_tokens),)}:
            raise UserError(
                "history of trajectories: its columns differ in length; give one entry a trajectory"
            )
        if not len(self):
            raise UserError(
                "history of trajectories: it is empty; a plan needs at least one that has finished"
            )
        for name in ("prompt_tokens", "output_tokens", "num_turns", "trained_tokens", "sequence_tokens"):
            self._reject_invalid(getattr(self, name) < 1, name, "must be at least 1")
        self._reject_invalid(
            self.context_tokens < self.prompt_tokens + self.output_tokens,
            "context_tokens",
            "hold less than prompt and output",
        )
        for name in ("waits_s", "start_s", "reward_s"):
            seconds = getattr(self, name)
            self._reject_invalid(~((seconds >= 0.0) & np.isfinite(seconds)), name, "must be 0 or more")

    def _reject_invalid(self, wrong: Any, name: str, what: str) -> None:
        if wrong.any():
            row = int(np.argmax(wrong))
            raise UserError(
                f"history of trajectories: {name} {what}, and entry {row} has {getattr(self, name)[row]}; leave out "
                "trajectories that did not finish"
            )

    def __len__(self) -> int:
        return len(self.prompt_tokens)

    def newest(self, count: int) -> "TrajectorySizes":
        """Return the last `count` trajectories, or all if there are fewer."""
        return TrajectorySizes(*(getattr(self, name)[-count:] for name in self.__dataclass_fields__))

    def with_shares(self, start_share: float, reward_share: float) -> "TrajectorySizes":
        """Return a copy with `start_s` and `reward_s` set to the given fractions of `waits_s`."""
        return replace(self, start_s=start_share * self.waits_s, reward_s=reward_share * self.waits_s)

    def with_trained_ratio(self, ratio: float) -> "TrajectorySizes":
        """Return a copy in which the trainer gets `ratio` times each trajectory's context."""
        return replace(self, trained_tokens=np.ceil(ratio * self.context_tokens).astype(np.int64))

    @property
    def in_tools_s(self) -> Floats:
        """The seconds that each trajectory spent in tool calls between its turns."""
        return np.maximum(self.waits_s - self.start_s - self.reward_s, 0.0)

    @property
    def fresh_tokens(self) -> Floats:
        """The number of non-generated tokens in each trajectory: the first prompt and the tool results."""
        return (self.context_tokens - self.output_tokens).astype(np.float64)

    @property
    def decode_context_tokens(self) -> Floats:
        """Each trajectory's mean context length during decoding, midway between its first and final length."""
        return (self.prompt_tokens + self.context_tokens) / 2.0

    def mean_context_tokens(self) -> float:
        """Return the context length during decoding, averaged over all generated tokens.

        Long trajectories generate most tokens, so they dominate this mean.
        """
        return float(np.average(self.decode_context_tokens, weights=self.output_tokens))


def sizes_of(source: WorkloadSource, most: int = MAX_HISTORY) -> TrajectorySizes:
    """Return the sizes of a workload's first `most` trajectories, which no plan or policy affects."""
    columns: list[tuple[Ints, Ints, Ints, Ints, Floats, Floats, Floats, Ints, Ints]] = []
    count = 0
    while count < most and (chunk := source.next_chunk()) is not None:
        first, last = chunk.first_turn[:-1], chunk.first_turn[1:] - 1
        prompts, outputs = chunk.prompt_tokens[first], np.add.reduceat(chunk.output_tokens, first)
        columns.append(
            (
                prompts,
                # If an agent rewrote its history, its final context may be shorter than its prompt plus
                # outputs.
                np.maximum(chunk.prompt_tokens[last] + chunk.output_tokens[last], prompts + outputs),
                outputs,
                np.diff(chunk.first_turn),
                chunk.start_latency_s + np.add.reduceat(chunk.tool_latency_s, first),
                chunk.start_latency_s,
                chunk.tool_latency_s[last],
                *_trained(chunk),
            )
        )
        count += chunk.num_trajectories
    if not columns:
        raise UserError("history of trajectories: the workload has none; use a non-empty workload")
    return TrajectorySizes(*(np.concatenate(column)[:most] for column in zip(*columns, strict=True)))


def _trained(chunk: Chunk) -> tuple[Ints, Ints]:
    """Return the total and the token-weighted mean length of each trajectory's training sequences."""
    total = (chunk.prompt_tokens + chunk.output_tokens)[chunk.first_turn[1:] - 1]
    mean = total.copy()
    for row, forks in fork_lengths(chunk).items():
        lengths = np.array([*forks, total[row]])
        total[row], mean[row] = lengths.sum(), lengths @ lengths // lengths.sum()
    return total, mean


def chance_of_longest(values: Floats, num_draws: float) -> Floats:
    """Return the probability that each value is the maximum of `num_draws` draws with replacement.

    Of n values in ascending order, the maximum is at most the i-th with probability (i / n) ** num_draws.
    """
    rank = np.empty(len(values))
    rank[np.argsort(values, kind="stable")] = np.arange(1, len(values) + 1)
    return (rank / len(values)) ** num_draws - ((rank - 1) / len(values)) ** num_draws


def expected_longest(values: Floats, num_draws: float) -> float:
    """Return the expected maximum of `num_draws` draws from `values`, such as a batch's longest trajectory."""
    return float(chance_of_longest(values, num_draws) @ values)
