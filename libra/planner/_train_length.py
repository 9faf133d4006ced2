"""The length by which the planner prices a train step's attention."""

import numpy as np

from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem


def priced_tokens(problem: Problem, sizes: TrajectorySizes) -> float:
    """Return `libra.cost.training._lengths.priced_length` of a whole history."""
    lengths = sizes.context_tokens.astype(np.float64)
    weights = lengths if problem.train_cost.weighted_attention else None
    return float(np.average(lengths, weights=weights))
