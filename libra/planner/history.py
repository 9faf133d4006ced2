"""The lengths of recently finished trajectories, which are the planner's only view of the workload.

Trajectories without a length are rejected, because the planner would treat a zero as a short trajectory and
plan for the wrong workload. Only raw columns are stored, and the step time model's statistics are derived
from them.

The lengths also give the context tokens in flight, which fill KV caches and are recomputed after weight loads. The
model assumes that a batch starts after each weight load, and that a context grows linearly from the first prompt to
the end of the trajectory.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

import numpy as np

from libra.core.actions import SolvePlan
from libra.core.averages import expectation
from libra.core.errors import UserError
from libra.cost.serving.step_time import ReplicaCost
from libra.planner.problem import Problem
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

_PHASES: Final = (0.125, 0.375, 0.625, 0.875)
"""The points between two weight loads, as fractions of the interval, at which in-flight contexts are summed."""
_THRASHING: Final = 5.0
"""The ratio of peak context tokens to KV cache capacity at which every turn suffers an eviction.

It is fitted to simulations of three agent presets, with caches 1 to 7 times too small.
"""


@dataclass(frozen=True, slots=True, eq=False)
class TrajectorySizes:
    """Token counts and wait times of finished trajectories, as arrays ordered oldest first.

    Attributes:
        prompt_tokens: The length of the first prompt.
        context_tokens: The final context length, including prompts, tool results and outputs.
        output_tokens: The number of generated tokens.
        num_turns: The number of engine requests.
        waits_s: The time spent in environment start-up, tools and rewards, excluding queueing for concurrency limits.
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
        """Return a copy that attributes the given fractions of waiting time to environment start-up and rewards."""
        return replace(self, start_s=start_share * self.waits_s, reward_s=reward_share * self.waits_s)

    def with_trained_ratio(self, ratio: float) -> "TrajectorySizes":
        """Return a copy in which each trajectory's trained tokens are `ratio` times its final context length."""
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


def sizes_in(asked: SolvePlan) -> TrajectorySizes:
    """Return the trajectory sizes in a plan search request. Raise UserError if a length is invalid."""
    sizes = TrajectorySizes(
        prompt_tokens=np.array(asked.recent_prompt_tokens, dtype=np.int64),
        context_tokens=np.array(asked.recent_context_tokens, dtype=np.int64),
        output_tokens=np.array(asked.recent_output_tokens, dtype=np.int64),
        num_turns=np.array(asked.recent_num_turns, dtype=np.int64),
        waits_s=np.array(asked.recent_waits_s, dtype=np.float64),
    )
    return sizes.with_shares(asked.start_share, asked.reward_share).with_trained_ratio(asked.trained_ratio)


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
    return expectation(chance_of_longest(values, num_draws), values)


class Tokens(NamedTuple):
    """Context tokens summed over all replicas.

    Attributes:
        prompts: The tokens of initial prompts, which are identical for all samples of a group.
        own: The outputs and tool results, which are unique to each trajectory.
    """

    prompts: float = 0.0
    own: float = 0.0

    def on_replica(self, share: Any, num_ranks: Any, group_size: int) -> Any:
        """Return the context tokens on a replica that serves the fraction `share` of all trajectories.

        A group's prompt is stored at most once on each of the replica's `num_ranks` data-parallel attention
        ranks.
        """
        return share * self.own + np.minimum(share, num_ranks / group_size) * self.prompts


class Contexts(NamedTuple):
    """Estimates of the context tokens that rollout keeps in KV cache, and recomputes after weight loads.

    Attributes:
        reloaded: The tokens recomputed because weight loads clear the cache, per started trajectory.
        peak: The most tokens in flight at once.
    """

    reloaded: Tokens = Tokens()
    peak: Tokens = Tokens()


def contexts_of(
    problem: Problem, sizes: TrajectorySizes, durations_in_steps: Floats, num_started: float
) -> Contexts:
    """Estimate the context tokens recomputed after weight loads, and the peak tokens in flight.

    Args:
        durations_in_steps: Each trajectory's duration, in train steps.
        num_started: The trajectories started per train step.
    """
    durations, num_batch = durations_in_steps / problem.sync_interval, num_started * problem.sync_interval

    def tokens_at(first_age: float, num: float) -> Tokens:
        """Sum the in-flight context tokens if `num` trajectories start at every weight sync.

        The newest of them are `first_age` sync intervals old.
        """
        count = np.maximum(np.ceil(durations - first_age), 0.0)
        progress = (first_age + (count - 1) / 2) / durations
        own = count * progress * (sizes.context_tokens - sizes.prompt_tokens)
        in_flight = num_batch * float(count.mean())
        admitted = num * min(1.0, problem.max_concurrent_rollouts / max(in_flight, 1.0))
        return Tokens(admitted * float((count * sizes.prompt_tokens).mean()), admitted * float(own.mean()))

    peak = max((tokens_at(phase, num_batch) for phase in _PHASES), key=sum)
    reloads = problem.recomputes_after_load and problem.cycle.num_steps > 1
    return Contexts(tokens_at(1.0, 1.0) if reloads else Tokens(), peak)


def recomputed_token_s(cost: ReplicaCost, problem: Problem, context_tokens: float) -> float:
    """Return the time per token to prefill contexts of this length in full-size chunks."""
    chunk = problem.max_num_batched_tokens * cost.attention_ranks
    gpu_s = cost.prefill_gpu_s(0, 0, chunk, chunk * context_tokens / 2)
    return max(gpu_s, cost.host_s(chunk, cost.attention_ranks)) / chunk


def evicted_share(held_per_capacity: Floats) -> Floats:
    """Return the fraction of turns that lose their KV cache, given the ratio of context tokens to cache size.

    A turn is assumed to lose it at most once, during a tool call or by preemption.
    """
    return np.clip((held_per_capacity - 1.0) / (_THRASHING - 1.0), 0.0, 1.0)
