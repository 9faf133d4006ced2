"""The representative sequence length that the planner uses to estimate attention cost in training."""

import numpy as np

from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem


def priced_tokens(problem: Problem, sizes: TrajectorySizes) -> float:
    """Return the mean sequence length from which to estimate the attention cost of training.

    If the cost setting `weighted_attention` is on, each sequence is weighted by its length, as in
    `libra.cost.training.lengths.priced_length`.
    """
    lengths = sizes.sequence_tokens.astype(np.float64)
    weights = sizes.trained_tokens / (1.0 if problem.train_cost.weighted_attention else lengths)
    return float(np.average(lengths, weights=weights))
