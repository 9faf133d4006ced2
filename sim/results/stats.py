"""Paired differences between a sweep's variants (arms), with confidence intervals over seeds.

Variants are compared seed by seed. Both see the same random draws under one seed, which removes noise from
their difference. A seed that lacks either value is counted, never imputed. Resampling uses its own named random
stream, so intervals are bit-for-bit reproducible.

The interval is a 95 % expanded percentile bootstrap over pairs. A plain percentile interval of n values is
too narrow by about sqrt((n - 1) / n), and by using the normal instead of the t quantile. The tail probability
is therefore Phi(-sqrt(n / (n - 1)) * t) (T. Hesterberg, "What Teachers Should Know About the Bootstrap", The
American Statistician 69(4), 2015, section 5.3).

A bootstrap cannot leave the range of its values, so it misses the mean of five normal values 8 % of the time.
Below `MIN_BOOTSTRAP_PAIRS` pairs, Student's t interval is used instead. A single pair gives no interval.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from math import isfinite, nan, sqrt
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import numpy as np
import numpy.typing as npt

from libra.core import averages
from libra.core.streams import stream
from libra.record.summary.metrics import METRICS

if TYPE_CHECKING:
    from libra.record.frames import Frame

Floats: TypeAlias = npt.NDArray[np.float64]
Better: TypeAlias = Literal["higher", "lower", "neutral"]
Method: TypeAlias = Literal["bootstrap", "student t", "estimates", "none"]
Verdict: TypeAlias = Literal[
    "better", "worse", "higher", "lower", "equal", "undecided", "unequal work", "too close to call",
    "better, other data", "worse, other data",
]  # fmt: skip

DECIDED: Final = ("better", "worse", "higher", "lower", "better, other data", "worse, other data")
_CONFIDENCE: Final = 0.95
_NUM_RESAMPLES: Final = 10_000
MIN_BOOTSTRAP_PAIRS: Final = 8


@dataclass(frozen=True, slots=True)
class Interval:
    """A sample mean and its confidence interval, whose bounds are NaN if `method` is "none"."""

    mean: float
    low: float
    high: float
    method: Method


@dataclass(frozen=True, slots=True)
class PairedDifference:
    """A seed-by-seed comparison of one sweep variant with the baseline on one metric.

    The `verdict` is one of:

    - `better`, `worse`: The interval excludes 0. A sweep appends `other data` if the training data differ.
    - `higher`, `lower`: The interval excludes 0, for a metric with no better direction.
    - `equal`: Both values are equal on every seed.
    - `undecided`: The interval includes 0 or is missing. A sweep gives no interval if all seeds gave the same run.
    - `unequal work`: The variants did different amounts of work, so cannot be ranked.
    - `too close to call`: The cost model's uncertainty could reverse the result, because the difference is
      within `margin_percent`, or its range across the uncertain costs includes 0.

    Attributes:
        others: The values of the other sweep axes, which both share.
        difference: The mean of (variant - baseline) in the metric's unit, with interval `low` to `high`.
        relative_percent: `difference` as a percentage of the baseline's mean, or NaN if that is 0.
        num_missing: The number of seeds that lack either value.
        caveat: The reason for `unequal work` or `too close to call`.
        data_difference: How much the training data differ, whatever the verdict, or "" if within the tolerances.
    """

    metric: str
    axis: str
    point: str
    baseline_point: str
    others: Mapping[str, str]
    baseline_mean: float
    mean: float
    difference: float
    low: float
    high: float
    relative_percent: float
    low_percent: float
    high_percent: float
    num_pairs: int
    num_missing: int
    method: Method
    verdict: Verdict
    caveat: str = ""
    data_difference: str = ""
    is_preferred: bool = field(default=False, compare=False)
    """Whether the user asked about this variant or, if none was specified, it has a user-defined policy."""
    cost_low_percent: float | None = None
    """The lowest `relative_percent` when the uncertain costs are varied, if the sweep computed that range.
    `cost_high_percent` is the highest.
    """
    cost_high_percent: float | None = None
    margin_percent: float = 0.0
    """The difference that the error of the costs could explain."""
    across_costs: str = ""
    """A sentence on how far the difference moves when the uncertain costs are varied, and on which cost
    decides it. Without such a range, it is empty or notes that the interval covers only variation between seeds.
    """

    @property
    def points(self) -> tuple[dict[str, str], dict[str, str]]:
        """The grid points of the baseline and of the compared variant, each as {axis: value}."""
        return {**self.others, self.axis: self.baseline_point}, {**self.others, self.axis: self.point}


def direction(metric: str) -> Better:
    """Return whether "higher" or "lower" is better for a metric; "neutral" if neither or unknown."""
    known = METRICS.get(metric)
    return "neutral" if known is None else known.better


def mean_interval(values: Floats) -> Interval:
    """Return a sample's mean and 95 % confidence interval. All values must be finite."""
    count = len(values)
    if count == 0:
        return Interval(nan, nan, nan, "none")
    mean = float(values.mean())
    if count == 1:
        return Interval(mean, nan, nan, "none")
    if count < MIN_BOOTSTRAP_PAIRS:
        half = _t_quantile(count) * float(values.std(ddof=1)) / sqrt(count)
        return Interval(mean, mean - half, mean + half, "student t")
    low, high = _percentiles(values[_resamples(count)].mean(axis=1), count)
    return Interval(mean, low, high, "bootstrap")


def interval_over_seeds(values: Floats) -> Interval:
    """Return the mean and confidence interval of per-seed values, with no interval if all are equal."""
    return mean_interval(values if len(set(values)) > 1 else values[:1])


def difference_of_pairs(baseline: Floats, arm: Floats, better: Better) -> dict[str, Any]:
    """Compare two paired samples, and return the statistics as `PairedDifference` fields."""
    if len(baseline) != len(arm):
        raise ValueError(f"{len(baseline)} baseline values and {len(arm)} of the arm do not make pairs")
    change = arm - baseline
    absolute = mean_interval(change)
    base_mean = averages.mean(baseline)
    scale = 100.0 / abs(base_mean) if base_mean else nan
    low_percent, high_percent = absolute.low * scale, absolute.high * scale
    if absolute.method == "bootstrap" and base_mean:
        rows = _resamples(len(change))
        base = np.abs(baseline[rows].mean(axis=1))
        # A resampled baseline mean of 0 has no relative difference, so keep the scaled bounds in that case.
        if base.all():
            ratios = 100.0 * change[rows].mean(axis=1) / base
            low_percent, high_percent = _percentiles(ratios, len(change))
    return {
        "baseline_mean": base_mean,
        "mean": averages.mean(arm),
        "difference": absolute.mean,
        "low": absolute.low,
        "high": absolute.high,
        "relative_percent": absolute.mean * scale,
        "low_percent": low_percent,
        "high_percent": high_percent,
        "num_pairs": len(change),
        "method": absolute.method,
        "verdict": "equal"
        if len(change) and not change.any()
        else verdict_of(absolute.low, absolute.high, better),
    }


def paired_difference(
    frame: Frame,
    metric: str,
    axis: str,
    baseline_point: str,
    other_axes: Sequence[str],
    seeds: Sequence[int],
) -> list[PairedDifference]:
    """Compare each value of a sweep axis with the baseline, for each combination of the other axes.

    Results are in order of first appearance in `frame`.

    Args:
        frame: One row per simulation, with the axes, `seed` and the metric (NaN if it failed), like
            `sim.SweepResult.frame`.
    """
    rows: list[PairedDifference] = []
    for others, group in grouped(frame, other_axes):
        by_seed: dict[str, dict[int, float]] = {}
        for point, seed, value in zip(group[axis], group["seed"], group[metric], strict=True):
            by_seed.setdefault(str(point), {})[seed] = value
        arms = {
            point: np.array([own.get(seed, nan) for seed in seeds], dtype=np.float64)
            for point, own in by_seed.items()
        }
        base = arms.pop(baseline_point, np.full(len(seeds), nan))
        for point, values in arms.items():
            both = np.isfinite(base) & np.isfinite(values)
            fields = difference_of_pairs(base[both], values[both], direction(metric))
            rows.append(
                PairedDifference(
                    metric=metric,
                    axis=axis,
                    point=point,
                    baseline_point=baseline_point,
                    others=others,
                    num_missing=len(seeds) - int(both.sum()),
                    **fields,
                )
            )
    return rows


def verdict_of(low: float, high: float, better: Better) -> Verdict:
    """Classify a difference's confidence interval: undecided if it includes 0, else better/worse or higher/lower."""
    if not isfinite(low) or low <= 0.0 <= high:
        return "undecided"
    side: Literal["higher", "lower"] = "higher" if low > 0.0 else "lower"
    if better == "neutral":
        return side
    return "better" if side == better else "worse"


def _t_quantile(count: int) -> float:
    from scipy.special import stdtrit  # A single run needs no scipy, and scipy.stats takes a second to load.

    return float(stdtrit(count - 1, 0.5 + _CONFIDENCE / 2))


@lru_cache(maxsize=16)
def _resamples(count: int) -> npt.NDArray[np.int64]:
    """Return bootstrap indices of shape (_NUM_RESAMPLES, count), one set per sample size for all metrics."""
    return stream(0, "bootstrap", count).integers(0, count, size=(_NUM_RESAMPLES, count))


def _percentiles(resampled: Floats, count: int) -> tuple[float, float]:
    from scipy.special import ndtr  # The normal CDF.

    tail = float(ndtr(-sqrt(count / (count - 1)) * _t_quantile(count)))
    low, high = np.quantile(resampled, [tail, 1.0 - tail])
    return float(low), float(high)


def grouped(frame: Frame, axes: Sequence[str]) -> list[tuple[dict[str, str], Frame]]:
    """Return each combination of values of `axes` with its rows, in the frame's order.

    Without axes, all rows form one group.
    """
    groups = frame.groupby(list(axes), sort=False) if axes else [((), frame)]
    return [(dict(zip(axes, map(str, key), strict=True)), part) for key, part in groups]
