"""What recently finished trajectories were like: the only thing that a plan is made from beside the cluster.

Guarantees that nothing without a length gets in: a planner that reads a zero as a short trajectory plans for a
workload that does not exist. Columns only; the few statistics that the model of a step needs follow from them.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np

from libra.core.errors import UserError
from libra.workloads.table import Floats, Ints, WorkloadSource

MAX_HISTORY: Final = 4096
"""Trajectories that a plan is made from, as many as the planner of Libra's public artifact remembers."""

LEAST_KEPT_SHARE: Final = 0.02
"""Plans assume that dynamic sampling keeps at least this share of the groups."""

GOLDEN: Final = 0.6180339887498949
"""For samples without chance: its multiples fall evenly between whole numbers, and in step with no size of groups."""


@dataclass(frozen=True, slots=True, eq=False)
class TrajectorySizes:
    """One entry a trajectory, oldest first, [n].

    prompt_tokens: of the first prompt. context_tokens: at the end: prompts, payloads of tools and outputs.
    output_tokens: generated. num_turns: requests to an engine. waits_s: seconds in which it was under way and nothing
    was generated for it: start of the environment and all tools, without waits for their slots. start_s, reward_s:
    the parts of that before the first turn and after the last; by default 0.
    Raises UserError for lengths that no finished trajectory has, naming the first of them.
    """

    prompt_tokens: Ints
    context_tokens: Ints
    output_tokens: Ints
    num_turns: Ints
    waits_s: Floats
    start_s: Floats = field(default_factory=lambda: np.zeros(0))
    reward_s: Floats = field(default_factory=lambda: np.zeros(0))

    def __post_init__(self) -> None:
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
        for name in ("prompt_tokens", "output_tokens", "num_turns"):
            self._refuse(getattr(self, name) < 1, name, "must be at least 1")
        self._refuse(
            self.context_tokens < self.prompt_tokens + self.output_tokens,
            "context_tokens",
            "hold less than prompt and output",
        )
        for name in ("waits_s", "start_s", "reward_s"):
            seconds = getattr(self, name)
            self._refuse(~((seconds >= 0.0) & np.isfinite(seconds)), name, "must be 0 or more")

    def _refuse(self, wrong: Any, name: str, what: str) -> None:
        if wrong.any():
            row = int(np.argmax(wrong))
            raise UserError(
                f"history of trajectories: {name} {what}, and entry {row} has {getattr(self, name)[row]}; leave out "
                "trajectories that did not finish"
            )

    def __len__(self) -> int:
        return len(self.prompt_tokens)

    def newest(self, count: int) -> "TrajectorySizes":
        """The last `count` of them, or all."""
        return TrajectorySizes(*(getattr(self, name)[-count:] for name in self.__dataclass_fields__))

    def with_shares(self, start_share: float, reward_share: float) -> "TrajectorySizes":
        """The same, with these parts of every trajectory's waits as its start and its reward."""
        return replace(self, start_s=start_share * self.waits_s, reward_s=reward_share * self.waits_s)

    @property
    def in_tools_s(self) -> Floats:
        """The seconds of each in the tool calls between its turns."""
        return np.maximum(self.waits_s - self.start_s - self.reward_s, 0.0)

    @property
    def fresh_tokens(self) -> Floats:
        """Tokens of each that were not generated: its first prompt and what tools returned."""
        return (self.context_tokens - self.output_tokens).astype(np.float64)

    @property
    def decode_context_tokens(self) -> Floats:
        """Mean context of each while it generates: it grows from the first prompt to the end."""
        return (self.prompt_tokens + self.context_tokens) / 2.0

    def mean_context_tokens(self) -> float:
        """Mean context under a generated token: long trajectories generate most of them."""
        return float(np.average(self.decode_context_tokens, weights=self.output_tokens))


def sizes_of(source: WorkloadSource, most: int = MAX_HISTORY) -> TrajectorySizes:
    """The first trajectories of a workload, at most so many. They are the same under every plan and policy."""
    columns: list[tuple[Ints, Ints, Ints, Ints, Floats, Floats, Floats]] = []
    count = 0
    while count < most and (chunk := source.next_chunk()) is not None:
        first, last = chunk.first_turn[:-1], chunk.first_turn[1:] - 1
        prompts, outputs = chunk.prompt_tokens[first], np.add.reduceat(chunk.output_tokens, first)
        columns.append(
            (
                prompts,
                # An agent that rewrote its history may end with less context than its first prompt and its outputs.
                np.maximum(chunk.prompt_tokens[last] + chunk.output_tokens[last], prompts + outputs),
                outputs,
                np.diff(chunk.first_turn),
                chunk.start_latency_s + np.add.reduceat(chunk.tool_latency_s, first),
                chunk.start_latency_s,
                chunk.tool_latency_s[last],
            )
        )
        count += chunk.num_trajectories
    if not columns:
        raise UserError("history of trajectories: the workload has none; use a non-empty workload")
    return TrajectorySizes(*(np.concatenate(column)[:most] for column in zip(*columns, strict=True)))


def chance_of_longest(values: Floats, num_draws: float) -> Floats:
    """With what probability each of `values` is the largest of so many draws from them, with replacement, [n].

    Of n values in rising order the largest draw is at most the i-th with probability (i / n) ** num_draws.
    """
    rank = np.empty(len(values))
    rank[np.argsort(values, kind="stable")] = np.arange(1, len(values) + 1)
    return (rank / len(values)) ** num_draws - ((rank - 1) / len(values)) ** num_draws


def expected_longest(values: Floats, num_draws: float) -> float:
    """E[max of `num_draws` draws from `values`]: of a batch of so many trajectories, say."""
    return float(chance_of_longest(values, num_draws) @ values)
