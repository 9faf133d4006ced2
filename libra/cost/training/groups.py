"""The predicted time to train on given GRPO groups, for both simulations and training jobs.

The attention of a batch with mixed lengths is modelled by one effective length. A sequence of n tokens has n^2 / 2
causal pairs, so a batch has sum(n^2) / 2. The same tokens in sequences of equal length L have sum(n) * L / 2. The
two agree for L = sum(n^2) / sum(n), the token-weighted mean.

Streaming training computes a step's gradients in parts, as rollouts finish. A part lasts as long as its busiest
data-parallel rank. Trajectories are never split, so a small part leaves ranks idle. Every part pays the fixed
overhead and its own pipeline bubble. Only the last part reduces the gradients across ranks and steps the optimizer.
"""

from collections.abc import Sequence
from heapq import heapreplace

from libra.cost.training.shared_prompts import Group, sharing_factors
from libra.cost.training.step_time import TrainCost, TrainCostConfig


def groups_s(
    cost: TrainCost, groups: Sequence[Group], num_ranks: int, *, shares: bool, streamed: bool, last: bool
) -> float:
    """Return the seconds to train on these GRPO groups.

    Args:
        num_ranks: The number of data-parallel ranks that compute, or 0 for all.
        shares: Whether a group's common prompt is computed only once.
        streamed: Whether the groups are only one part of a step's batch, as in streaming training.
        last: Whether that part is the final one, which also updates the weights.
    """
    lengths, num_ranks = [n for _, members in groups for n in members], num_ranks or cost.layout.dp
    if not (lengths or (streamed and last)):
        return cost.step_s(0)
    factors = sharing_factors(cost, groups, num_ranks) if shares else (1.0, 1.0)
    if streamed:
        return part_s(cost, lengths, num_ranks, last=last, factors=factors)
    return cost.step_s(factors[0] * sum(lengths), factors[1] * effective_length(lengths, cost.config))


def effective_length(lengths: Sequence[int], config: TrainCostConfig) -> float:
    """Return the mean sequence length from which a batch's attention time is predicted.

    With `config.weighted_attention`, the mean is weighted by tokens, because attention cost is quadratic.
    """
    total = sum(lengths)
    if not total:
        return 0.0
    if not config.weighted_attention:
        return total / len(lengths)
    return sum(n * n for n in lengths) / total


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
