"""The time of training on given groups, for the simulator and for a real run's prediction."""

from collections.abc import Sequence

from libra.cost.training._lengths import priced_length
from libra.cost.training._shared_prompts import Group, sharing_factors
from libra.cost.training.step_time import TrainCost
from libra.cost.training.streaming import part_s


def groups_s(
    cost: TrainCost, groups: Sequence[Group], num_ranks: int, *, shares: bool, streamed: bool, last: bool
) -> float:
    """Return the seconds of a step, or of a part of a streamed one.

    num_ranks: the data-parallel ranks that compute it, 0 for all. shares: a group's prompt is computed once.
    """
    lengths, num_ranks = [n for _, members in groups for n in members], num_ranks or cost.layout.dp
    if not (lengths or (streamed and last)):
        return cost.step_s(0)
    factors = sharing_factors(cost, groups, num_ranks) if shares else (1.0, 1.0)
    if streamed:
        return part_s(cost, lengths, num_ranks, last=last, factors=factors)
    return cost.step_s(factors[0] * sum(lengths), factors[1] * priced_length(lengths, cost.config))
