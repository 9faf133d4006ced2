"""Estimates of the in-flight context tokens, which fill KV caches and are recomputed after weight loads.

The model assumes that a batch starts after each weight load, and that a context grows linearly from the first
prompt to the end of the trajectory.
"""

from typing import Any, Final, NamedTuple

import numpy as np

from libra.cost.serving.step_time import ReplicaCost
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem
from libra.workloads.table import Floats

_PHASES: Final = (0.125, 0.375, 0.625, 0.875)
"""The points between two weight loads, as fractions of the interval, at which in-flight contexts are summed."""
_THRASHING: Final = 5.0
"""The ratio of peak context tokens to KV cache capacity at which every turn suffers an eviction.

It is fitted to simulations of three agent presets, with caches 1 to 7 times too small.
"""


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
    problem: Problem, sizes: TrajectorySizes, lives_in_steps: Floats, num_started: float
) -> Contexts:
    """Estimate the context tokens recomputed after weight loads, and the peak tokens in flight.

    Args:
        lives_in_steps: Each trajectory's duration, in train steps.
        num_started: The trajectories started per train step.
    """
    durations, num_batch = lives_in_steps / problem.sync_interval, num_started * problem.sync_interval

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
