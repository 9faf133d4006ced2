"""Probability distributions over a trajectory's remaining output tokens.

A prediction mixes a shared distribution of log residuals (`Shape`), shifted to the predicted length, with
narrow kernels around the remaining lengths of the prompt's other samples. Creating one costs a few
assignments, and its statistics are computed on demand. Probabilities sum to 1, quantiles never decrease with
q, and all values are finite and non-negative.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from functools import cache
from typing import Final

import numpy as np

from libra.workloads.table import Floats, Ints

LOWEST: Final = -7.0
HIGHEST: Final = 5.0
"""The range of log residuals in a histogram: 0.001 to 150 times the typical remaining length. Values outside
it are clipped.
"""
NUM_BINS: Final = 96
"""The number of bins in a log residual histogram. Each is 1/8 wide, finer than any length bucket needs."""
BIN_WIDTH: Final = (HIGHEST - LOWEST) / NUM_BINS
SIBLING_SIGMA: Final = 0.3
"""The standard deviation of a sample's log remaining length around that of a similar sibling, about a third
either way. Between 0.15 and 0.3, hit rates on the measured datasets differ by about one point.
"""
_MIN_MASS: Final = 1e-9
"""The probability mass below which a range is treated as never observed."""
_LARGEST_LOG: Final = 40.0
"""The cap on a predicted log length (2e17 tokens), which prevents overflow."""

_BIN_MEANS: Final[Floats] = np.exp(LOWEST + BIN_WIDTH * np.arange(NUM_BINS)) * (
    math.expm1(BIN_WIDTH) / BIN_WIDTH
)
_BIN_MIDDLES: Final[Floats] = LOWEST + BIN_WIDTH * (np.arange(NUM_BINS, dtype=np.float64) + 0.5)


def bins_of(residuals: Floats) -> Ints:
    """Return the histogram bin of each prediction error, log(actual / predicted), clipped to the valid range."""
    return np.clip((residuals - LOWEST) / BIN_WIDTH, 0, NUM_BINS - 1).astype(np.int64)


@cache
def normal_mass(sigma: float) -> Floats:
    """Return the probability of each log residual bin under a zero-mean normal distribution, summing to 1."""
    edges = LOWEST + BIN_WIDTH * np.arange(1, NUM_BINS)
    below = np.array([0.5 * (1 + math.erf(edge / (sigma * math.sqrt(2)))) for edge in edges])
    return np.diff(below, prepend=0.0, append=1.0)


class Shape:
    """A histogram of the errors of length predictions, as log residuals: log(actual / predicted).

    Args:
        mass: The weight of each of the `NUM_BINS` bins, with any positive sum.
    """

    __slots__ = ("above", "below", "log_above", "mean_factor")

    def __init__(self, mass: Floats) -> None:
        share = mass / mass.sum()
        self.below: list[float] = [0.0, *np.cumsum(share).tolist()]
        self.below[-1] = 1.0
        self.mean_factor = float(share @ _BIN_MEANS)
        # Suffix sums of mass times bin mean, for the expected length of trajectories that get this far.
        self.above: list[float] = [*np.cumsum((share * _BIN_MEANS)[::-1])[::-1].tolist(), 0.0]
        self.log_above: list[float] = [*np.cumsum((share * _BIN_MIDDLES)[::-1])[::-1].tolist(), 0.0]

    def probability_below(self, residual: float) -> float:
        """Return P(log residual <= `residual`), interpolating linearly within bins."""
        at = (residual - LOWEST) / BIN_WIDTH
        if at <= 0:
            return 0.0
        if at >= NUM_BINS:
            return 1.0
        bin_index = int(at)
        low = self.below[bin_index]
        return low + (at - bin_index) * (self.below[bin_index + 1] - low)

    def beyond(self, residual: float) -> tuple[float, float]:
        """Return P(X > `residual`) and E[exp(X); X > `residual`], for X = log(actual length / predicted length)."""
        at = (residual - LOWEST) / BIN_WIDTH
        if at <= 0:
            return 1.0, self.mean_factor
        if at >= NUM_BINS:
            return 0.0, 0.0
        index = int(at)
        share = index + 1 - at
        inside = self.above[index] - self.above[index + 1]
        return (
            self.below[-1] - self.below[index + 1] + share * (self.below[index + 1] - self.below[index]),
            self.above[index + 1] + share * inside,
        )

    def excess(self, residual: float) -> float:
        """Return E[X | X > `residual`] - E[X], at least 0, where X is log(actual length / predicted length)."""
        at = (residual - LOWEST) / BIN_WIDTH
        if at <= 0:
            return 0.0
        index = min(int(at), NUM_BINS - 1)
        inside = max(0.0, index + 1 - at) * (self.below[index + 1] - self.below[index])
        top = LOWEST + BIN_WIDTH * (index + 1)
        mass = inside + self.below[-1] - self.below[index + 1]
        logs = inside * (residual + top) / 2 + self.log_above[index + 1]
        mean = logs / mass if mass > _MIN_MASS else residual
        return max(0.0, mean - self.log_above[0])

    def quantile(self, q: float) -> float:
        """Return the `q`-quantile of the prediction error, log(actual length / predicted length)."""
        index = min(max(bisect_right(self.below, q) - 1, 0), NUM_BINS - 1)
        low, high = self.below[index], self.below[index + 1]
        within = (q - low) / (high - low) if high > low else 1.0
        return LOWEST + BIN_WIDTH * (index + min(within, 1.0))


_SIBLING: Final = Shape(normal_mass(SIBLING_SIGMA))
_QUANTILE_TOLERANCE: Final = 1e-6
"""The tolerance of the quantile search, in log tokens."""


class RemainingLength:
    """The predicted distribution of one trajectory's remaining output tokens."""

    __slots__ = ("_place", "_shape", "_siblings", "_weight")

    def __init__(
        self,
        place: float,
        shape: Shape,
        siblings: Sequence[tuple[float, float]] = (),
        weight: float = 0.0,
    ) -> None:
        """Create a mixture of the regression's prediction and the remaining lengths of the prompt's other samples.

        Args:
            place: The natural log of the predicted remaining tokens.
            shape: The distribution of errors around `place`.
            siblings: The other samples, as positive (remaining tokens, weight) pairs.
            weight: The siblings' total weight in the mixture, in [0, 1].
        """
        self._place = min(place, _LARGEST_LOG)
        self._shape = shape
        self._siblings = siblings
        self._weight = weight if siblings else 0.0

    @property
    def mean_tokens(self) -> float:
        """The expected number of remaining output tokens."""
        mean = math.exp(self._place) * self._shape.mean_factor
        if not self._weight:
            return mean
        total = sum([tokens * count for tokens, count in self._siblings])
        num = sum([count for _, count in self._siblings])
        return (1 - self._weight) * mean + self._weight * (total / num) * _SIBLING.mean_factor

    def mean_beyond(self, tokens: float) -> float:
        """Return the expected tokens left, given that `tokens` were generated since this prediction.

        The expectation is conditional on the trajectory not having finished.
        """
        if tokens <= 0:
            return self.mean_tokens
        log_tokens = math.log(tokens)
        mass, mean = self._shape.beyond(log_tokens - self._place)
        mean *= math.exp(self._place)
        if self._weight:
            share = self._weight / sum([count for _, count in self._siblings])
            mass, mean = (1 - self._weight) * mass, (1 - self._weight) * mean
            for sibling, count in self._siblings:
                more, factor = _SIBLING.beyond(log_tokens - math.log(sibling))
                mass += share * count * more
                mean += share * count * factor * sibling
        # The floor of one bin width covers lengths beyond any observed.
        return max(mean / mass - tokens if mass > _MIN_MASS else 0.0, BIN_WIDTH * tokens)

    def excess(self, tokens: float, shift: float = 0.0) -> float:
        """Return E[log L | L > `tokens`] - E[log L] for the remaining length L. The result is at least 0.

        Only the regression's prediction is used, without the mixed-in lengths of the prompt's other samples.

        Args:
            shift: A known offset to add to the predicted log length.
        """
        return self._shape.excess(math.log(tokens) - self._place - shift) if tokens > 0 else 0.0

    def quantile(self, q: float) -> float:
        """Return the `q`-quantile of the remaining tokens, for `q` in [0, 1]."""
        at = self._place + self._shape.quantile(q)
        if not self._weight:
            return math.exp(at)
        # A mixture's quantile lies between the quantiles of its components.
        parts = [at, *(math.log(tokens) + _SIBLING.quantile(q) for tokens, _ in self._siblings)]
        low, high = min(parts), max(parts)
        while high - low > _QUANTILE_TOLERANCE:
            middle = (low + high) / 2
            if self.probability_below(math.exp(middle)) < q:
                low = middle
            else:
                high = middle
        return math.exp(high)

    def probability_below(self, tokens: float) -> float:
        """Return the probability that at most `tokens` tokens remain."""
        if tokens <= 0:
            return 0.0
        log_tokens = math.log(tokens)
        below = self._shape.probability_below(log_tokens - self._place)
        if not self._weight:
            return below
        total = num = 0.0
        for sibling, count in self._siblings:
            total += count * _SIBLING.probability_below(log_tokens - math.log(sibling))
            num += count
        return (1 - self._weight) * below + self._weight * (total / num)

    def bucket_probabilities(self, limits: Sequence[float]) -> list[float]:
        """Return the probability that the remaining length falls in each bucket.

        For increasing token `limits`, the buckets are (0, limits[0]], (limits[0], limits[1]], ...,
        (limits[-1], inf).
        """
        found: list[float] = []
        before = 0.0
        for limit in limits:
            below = max(before, self.probability_below(limit))
            found.append(below - before)
            before = below
        found.append(1.0 - before)
        return found
