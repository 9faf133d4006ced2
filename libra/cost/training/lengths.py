"""The effective sequence length for modeling the attention cost of a batch with mixed lengths.

A sequence of n tokens has n^2 / 2 causal pairs, so a batch has sum(n^2) / 2. The same tokens in sequences of
equal length L have sum(n) * L / 2. The two agree for L = sum(n^2) / sum(n), the token-weighted mean.
"""

from collections.abc import Sequence

from libra.cost.training.step_time import TrainCostConfig


def priced_length(lengths: Sequence[int], config: TrainCostConfig) -> float:
    """Return the mean sequence length from which a batch's attention time is predicted.

    With `config.weighted_attention`, the mean is weighted by tokens, because attention cost is quadratic.
    """
    total = sum(lengths)
    if not total:
        return 0.0
    if not config.weighted_attention:
        return total / len(lengths)
    return sum(n * n for n in lengths) / total
