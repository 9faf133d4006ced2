"""The predicted time to train on given GRPO groups, for both simulations and training jobs."""

from collections.abc import Sequence

from libra.cost.training.lengths import priced_length
from libra.cost.training.shared_prompts import Group, sharing_factors
from libra.cost.training.step_time import TrainCost
from libra.cost.training.streaming import part_s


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
    return cost.step_s(factors[0] * sum(lengths), factors[1] * priced_length(lengths, cost.config))
