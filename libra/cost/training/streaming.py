"""The time model for streaming training, which computes a step's gradients in parts as rollouts finish.

A part lasts as long as its busiest data-parallel rank. Trajectories are never split, so a small part leaves
ranks idle. Every part pays the fixed overhead and its own pipeline bubble. Only the last part reduces the
gradients across ranks and steps the optimizer.
"""

from collections.abc import Sequence
from heapq import heapreplace

from libra.cost.training.step_time import TrainCost


def part_s(
    cost: TrainCost,
    trajectory_tokens: Sequence[int],
    num_ranks: int,
    *,
    last: bool,
    factors: tuple[float, float] = (1.0, 1.0),
) -> float:
    """Return the seconds to accumulate gradients over these trajectories, plus the weight update if `last`.

    Args:
        num_ranks: The number of data-parallel ranks that share the trajectories.
        factors: Multipliers for the token count and mean length, to model prompt sharing.
    """
    tokens, count, squares = _busiest_rank(trajectory_tokens or (1,), num_ranks)
    length = factors[1] * squares / tokens if cost.config.weighted_attention else factors[1] * tokens / count
    time = cost.step(factors[0] * tokens * cost.layout.dp, length)
    return time.total_s if last else time.total_s - time.dp_comm_s - time.optimizer_s


def _busiest_rank(lengths: Sequence[int], num_ranks: int) -> tuple[int, int, int]:
    """Return the busiest rank's tokens, trajectory count and sum of squared lengths.

    Trajectories are assigned longest first, each to the least loaded rank.
    """
    ranks = [(0, 0, 0)] * num_ranks
    for length in sorted(lengths, reverse=True):
        tokens, count, squares = ranks[0]
        heapreplace(ranks, (tokens + length, count + 1, squares + length * length))
    return max(ranks)
