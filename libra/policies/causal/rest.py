"""What is expected of the rest of a trajectory: a distribution over remaining output tokens.

It is a *shape*, a distribution of log residuals that many answers share, moved to this answer's place, and with some
weight the rests of the prompt's other samples, each under the same narrow shape. So an answer costs a few
assignments, and what is asked of it is computed when it is asked. Guarantees: probabilities sum to 1, quantiles do
not fall as q rises, everything is finite and at least 0.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from functools import cache
from typing import Final

import numpy as np

from libra.policies.causal.regression import Floats, Ints

LOWEST: Final = -7.0
HIGHEST: Final = 5.0
"""Log residuals a shape tells apart: a thousandth to 150 times the typical rest; beyond counts as the end."""
NUM_BINS: Final = 96
"""Bins of a shape: each an eighth in the logarithm, finer than any bucket edge needs."""
BIN_WIDTH: Final = (HIGHEST - LOWEST) / NUM_BINS
SIBLING_SIGMA: Final = 0.3
"""Of the log rest of one sample around that of another that it is like: a third more or less. From 0.15 to 0.3 the
hit rates of the measured tables differ by about a point."""
_HARDLY_ANY: Final = 1e-9
"""Mass below which nothing was ever seen there."""
_LARGEST_LOG: Final = 40.0
"""Beyond it (2e17 tokens) a place is not moved, so that nothing overflows."""

_BIN_MEANS: Final[Floats] = np.exp(LOWEST + BIN_WIDTH * np.arange(NUM_BINS)) * (
    math.expm1(BIN_WIDTH) / BIN_WIDTH
)
_BIN_MIDDLES: Final[Floats] = LOWEST + BIN_WIDTH * (np.arange(NUM_BINS, dtype=np.float64) + 0.5)


def bins_of(residuals: Floats) -> Ints:
    """Bin of each log residual, clipped to the ends."""
    return np.clip((residuals - LOWEST) / BIN_WIDTH, 0, NUM_BINS - 1).astype(np.int64)


@cache
def normal_mass(sigma: float) -> Floats:
    """Mass of each bin under a normal distribution of log residuals with mean 0, sums to 1."""
    edges = LOWEST + BIN_WIDTH * np.arange(1, NUM_BINS)
    below = np.array([0.5 * (1 + math.erf(edge / (sigma * math.sqrt(2)))) for edge in edges])
    return np.diff(below, prepend=0.0, append=1.0)


class Shape:
    """Distribution of log residuals. `mass`: weight of each of the `NUM_BINS` bins, any positive sum."""

    __slots__ = ("above", "below", "log_above", "mean_factor")

    def __init__(self, mass: Floats) -> None:
        share = mass / mass.sum()
        self.below: list[float] = [0.0, *np.cumsum(share).tolist()]
        self.below[-1] = 1.0
        self.mean_factor = float(share @ _BIN_MEANS)
        # Mass times mean of the bins from each on: what survivors can still expect.
        self.above: list[float] = [*np.cumsum((share * _BIN_MEANS)[::-1])[::-1].tolist(), 0.0]
        self.log_above: list[float] = [*np.cumsum((share * _BIN_MIDDLES)[::-1])[::-1].tolist(), 0.0]

    def probability_below(self, residual: float) -> float:
        """P(log residual <= residual), straight lines within bins."""
        at = (residual - LOWEST) / BIN_WIDTH
        if at <= 0:
            return 0.0
        if at >= NUM_BINS:
            return 1.0
        bin_index = int(at)
        low = self.below[bin_index]
        return low + (at - bin_index) * (self.below[bin_index + 1] - low)

    def beyond(self, residual: float) -> tuple[float, float]:
        """Mass above a log residual, and that mass times the mean of exp(log residual) there."""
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
        """By how much the mean log residual of those above a log residual exceeds that of all, at least 0."""
        at = (residual - LOWEST) / BIN_WIDTH
        if at <= 0:
            return 0.0
        index = min(int(at), NUM_BINS - 1)
        inside = max(0.0, index + 1 - at) * (self.below[index + 1] - self.below[index])
        top = LOWEST + BIN_WIDTH * (index + 1)
        mass = inside + self.below[-1] - self.below[index + 1]
        logs = inside * (residual + top) / 2 + self.log_above[index + 1]
        mean = logs / mass if mass > _HARDLY_ANY else residual
        return max(0.0, mean - self.log_above[0])

    def quantile(self, q: float) -> float:
        """Log residual that a share `q` lies below."""
        index = min(max(bisect_right(self.below, q) - 1, 0), NUM_BINS - 1)
        low, high = self.below[index], self.below[index + 1]
        within = (q - low) / (high - low) if high > low else 1.0
        return LOWEST + BIN_WIDTH * (index + min(within, 1.0))


_SIBLING: Final = Shape(normal_mass(SIBLING_SIGMA))
_ALMOST: Final = 1e-6
"""Precision of a quantile in the logarithm."""


class Rest:
    """Remaining output tokens of one trajectory, as a distribution."""

    __slots__ = ("_place", "_shape", "_siblings", "_weight")

    def __init__(
        self,
        place: float,
        shape: Shape,
        siblings: Sequence[tuple[float, float]] = (),
        weight: float = 0.0,
    ) -> None:
        """place: natural logarithm of the typical rest in tokens.

        siblings: rests in tokens, above 0, and how much each counts, above 0. weight: of them together, in [0, 1].
        """
        self._place = min(place, _LARGEST_LOG)
        self._shape = shape
        self._siblings = siblings
        self._weight = weight if siblings else 0.0

    @property
    def mean_tokens(self) -> float:
        """Expected remaining output tokens."""
        mean = math.exp(self._place) * self._shape.mean_factor
        if not self._weight:
            return mean
        total = sum([tokens * count for tokens, count in self._siblings])
        num = sum([count for _, count in self._siblings])
        return (1 - self._weight) * mean + self._weight * (total / num) * _SIBLING.mean_factor

    def mean_beyond(self, tokens: float) -> float:
        """Expected further tokens of one that has generated `tokens` of its rest and is not over."""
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
        # Beyond all that was ever seen: as much again as a bin is wide.
        return max(mean / mass - tokens if mass > _HARDLY_ANY else 0.0, BIN_WIDTH * tokens)

    def excess(self, tokens: float, shift: float = 0.0) -> float:
        """By how much higher the logarithm is expected once `tokens` are generated and it is not over, at least 0.

        shift: of the logarithm, known beforehand. Of the part that is no sibling's.
        """
        return self._shape.excess(math.log(tokens) - self._place - shift) if tokens > 0 else 0.0

    def quantile(self, q: float) -> float:
        """Tokens that the rest stays below with probability `q` in [0, 1]."""
        at = self._place + self._shape.quantile(q)
        if not self._weight:
            return math.exp(at)
        # That of a mixture lies between those of its parts.
        parts = [at, *(math.log(tokens) + _SIBLING.quantile(q) for tokens, _ in self._siblings)]
        low, high = min(parts), max(parts)
        while high - low > _ALMOST:
            middle = (low + high) / 2
            if self.probability_below(math.exp(middle)) < q:
                low = middle
            else:
                high = middle
        return math.exp(high)

    def probability_below(self, tokens: float) -> float:
        """P(rest <= tokens)."""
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
        """Of each bucket (0, limits[0]], (limits[0], limits[1]], ..., (limits[-1], inf). limits: tokens, rising."""
        found: list[float] = []
        before = 0.0
        for limit in limits:
            below = max(before, self.probability_below(limit))
            found.append(below - before)
            before = below
        found.append(1.0 - before)
        return found
