"""The duration of the parts of a streamed train step.

A part lasts as long as its busiest data-parallel rank: trajectories are not cut, so a few of them leave ranks idle.
Every part pays the fixed overhead and its own pipeline bubble. Only the last one sums the gradients over the ranks
and steps the optimizer.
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
    """Seconds of forward and backward passes over trajectories of these lengths, and of the update if `last`.

    num_ranks: the data-parallel ranks that share them. factors: on their tokens and their mean length, where prompts
    are computed once.
    """
    tokens, count, squares = _busiest_rank(trajectory_tokens or (1,), num_ranks)
    length = factors[1] * squares / tokens if cost.config.weighted_attention else factors[1] * tokens / count
    time = cost.step(factors[0] * tokens * cost.layout.dp, length)
    return time.total_s if last else time.total_s - time.dp_comm_s - time.optimizer_s


def _busiest_rank(lengths: Sequence[int], num_ranks: int) -> tuple[int, int, int]:
    """Its tokens, trajectories and sum of squared lengths, when each goes to the emptiest rank, longest first."""
    ranks = [(0, 0, 0)] * num_ranks
    for length in sorted(lengths, reverse=True):
        tokens, count, squares = ranks[0]
        heapreplace(ranks, (tokens + length, count + 1, squares + length * length))
    return max(ranks)
