"""The length by which the attention of a batch is priced.

A sequence of n tokens has n^2 / 2 causal pairs, so a batch has sum(n^2) / 2. Sequences of one length L with the same
tokens have sum(n) * L / 2. The two are equal for L = sum(n^2) / sum(n), the mean weighted by tokens.
"""

from collections.abc import Sequence

from libra.cost.training.step_time import TrainCostConfig


def priced_length(lengths: Sequence[int], config: TrainCostConfig) -> float:
    """Return the `mean_sequence_tokens` of `TrainCost.step` for sequences of these lengths."""
    total = sum(lengths)
    if not total:
        return 0.0
    if not config.weighted_attention:
        return total / len(lengths)
    return sum(n * n for n in lengths) / total
