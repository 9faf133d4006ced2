"""The contexts that are in flight, which a weight load computes again and a KV cache has to hold.

A batch starts after each weight load. A trajectory's context grows evenly from its first prompt to its end.
"""

from typing import Any, Final, NamedTuple

import numpy as np

from libra.cost.serving.step_time import ReplicaCost
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem
from libra.workloads.table import Floats

_PHASES: Final = (0.125, 0.375, 0.625, 0.875)
"""Shares of the time between two loads at which the contexts are added up."""
_THRASHING: Final = 5.0
"""The peak of the contexts, as a multiple of the KV cache, from which every turn finds its own evicted. It is fitted
to simulations of three agents' presets, with caches from 1 to 7 times too small."""


class Tokens(NamedTuple):
    """Tokens of contexts on all replicas together: those of first prompts, which siblings share, and the others."""

    prompts: float = 0.0
    own: float = 0.0

    def on_replica(self, share: Any, num_ranks: Any, group_size: int) -> Any:
        """Return those on a replica with this share of the trajectories. Each of its ranks holds a prompt once."""
        return share * self.own + np.minimum(share, num_ranks / group_size) * self.prompts


class Contexts(NamedTuple):
    """reloaded: computed again after weight loads, for each trajectory that starts. peak: the most in flight."""

    reloaded: Tokens = Tokens()
    peak: Tokens = Tokens()


def contexts_of(
    problem: Problem, sizes: TrajectorySizes, lives_in_steps: Floats, num_started: float
) -> Contexts:
    """Return the contexts of trajectories with these lives, of which so many start in a step."""
    lives, num_batch = lives_in_steps / problem.sync_interval, num_started * problem.sync_interval

    def tokens_at(first_age: float, num: float) -> Tokens:
        """Add up the batches of `num` trajectories that are so many intervals old, one more, two more, and so on."""
        count = np.maximum(np.ceil(lives - first_age), 0.0)
        progress = (first_age + (count - 1) / 2) / lives
        own = count * progress * (sizes.context_tokens - sizes.prompt_tokens)
        in_flight = num_batch * float(count.mean())
        admitted = num * min(1.0, problem.max_concurrent_rollouts / max(in_flight, 1.0))
        return Tokens(admitted * float((count * sizes.prompt_tokens).mean()), admitted * float(own.mean()))

    peak = max((tokens_at(phase, num_batch) for phase in _PHASES), key=sum)
    reloads = problem.recomputes_after_load and problem.cycle.num_steps > 1
    return Contexts(tokens_at(1.0, 1.0) if reloads else Tokens(), peak)


def recomputed_token_s(cost: ReplicaCost, problem: Problem, context_tokens: float) -> float:
    """Return the time for a token of contexts of this length that are prefilled in full steps."""
    chunk = problem.max_num_batched_tokens * cost.attention_ranks
    gpu_s = cost.prefill_gpu_s(0, 0, chunk, chunk * context_tokens / 2)
    return max(gpu_s, cost.host_s(chunk, cost.attention_ranks)) / chunk


def evicted_share(held_per_capacity: Floats) -> Floats:
    """Return the share of turns whose context is evicted once, during a tool call or by a preemption."""
    return np.clip((held_per_capacity - 1.0) / (_THRASHING - 1.0), 0.0, 1.0)
