"""Judges whether a variant of a job beats its baseline. Every command that compares setups asks `judge`.

The statistical verdict of `sim.results.stats` is refined:

- Seeds that give identical runs count as one seed.
- Variants that did unequal work are not ranked.
- A difference that the error of the costs could explain is too close to call.
- A gain or loss that comes with different training data is marked as such.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import hypot, isfinite, nan, sqrt
from statistics import fmean
from typing import Any, Final

import numpy as np

from libra.job.findings.margins import TOO_CLOSE, is_timed, least_certain, margin_percent
from libra.record.summary.definitions import ESTIMATED, HEADLINE_TRAINING
from sim.results.stats import DECIDED, Verdict, difference_of_pairs, direction, verdict_of
from sim.results.verdicts import NEGLIGIBLE_PERCENT, DataDifference, seeds_are_copies
from sim.runner.measuring import Measurement

_CLEAR_PERCENT: Final = 5.0
"""A difference of this size is acted on even if a few noisy seeds cannot confirm it."""

Pairs = Sequence[tuple[Measurement, Measurement]]
"""The baseline's and the variant's measurement on each seed."""


@dataclass(frozen=True, slots=True)
class Judgement:
    """How a variant compares with its baseline on one metric.

    Attributes:
        statistics: The difference and its 95 % interval, as fields of `PairedDifference`.
        caveat: The reason for the verdicts `unequal work` and `too close to call`.
        margin_percent: The difference that the error of the costs could explain.
        is_doubtful: Whether the difference is within that margin, or its range includes 0.
        is_clear: Whether it stands out from the noise of sampling, or is large enough to act on regardless.
    """

    statistics: dict[str, Any]
    verdict: Verdict
    caveat: str
    margin_percent: float
    data: DataDifference
    is_doubtful: bool
    is_clear: bool
    is_higher_better: bool

    @property
    def percent(self) -> float:
        """The variant's difference from the baseline, in percent."""
        return self.statistics["relative_percent"]

    @property
    def is_gain(self) -> bool:
        """Whether the variant is clearly better, so that a command should prefer it."""
        return self.is_clear and (self.percent > 0) == self.is_higher_better

    @property
    def speed(self) -> str:
        """The verdict for a command that has one run of each: faster, slower or too close."""
        return TOO_CLOSE if self.is_doubtful or not self.is_clear else "faster" if self.is_gain else "slower"


def judge(
    pairs: Pairs,
    metric: str = HEADLINE_TRAINING,
    *,
    range_percent: tuple[float, float] | None = None,
    has_margin: bool = True,
    unequal_work: str = "",
) -> Judgement:
    """Compare a variant with its baseline. A seed on which either lacks the metric is left out.

    Args:
        range_percent: The lowest and highest difference that other evidence allows, such as reruns with other
            costs. If it includes 0, the difference is too close to call whatever the margin.
        has_margin: Whether Libra's margin applies. Another framework's job has only its published range.
        unequal_work: How the two differ in their amount of work, or "" (see `sim.results.work.unequal_work`).
    """
    pairs = [pair for pair in pairs if all(isfinite(each.metrics.get(metric, nan)) for each in pair)]
    metrics = [(first.metrics, second.metrics) for first, second in pairs]
    found = _statistics(pairs, metric)
    change = found["relative_percent"]
    is_clear = abs(change) > NEGLIGIBLE_PERCENT and (
        found["verdict"] in DECIDED or abs(change) >= _CLEAR_PERCENT
    )
    if seeds_are_copies(metrics):
        found |= dict.fromkeys(("low", "high", "low_percent", "high_percent"), nan) | {"method": "none"}
        found["verdict"] = "equal" if found["verdict"] == "equal" else "undecided"
    margin = margin_of(*pairs[0]) if pairs and has_margin and is_timed(metric) else 0.0
    doubt = _doubt(change, margin, range_percent)
    data = DataDifference.of(metrics)
    verdict, caveat = data.qualified(found["verdict"]), ""
    if unequal_work:
        verdict, caveat = "unequal work", unequal_work
    elif doubt and verdict in DECIDED:
        verdict, caveat = TOO_CLOSE, doubt
    return Judgement(
        found, verdict, caveat, margin, data, bool(doubt), is_clear, direction(metric) != "lower"
    )


def margin_of(first: Measurement, second: Measurement) -> float:
    """Return the difference in time between two setups, in percent, that the error of the costs could explain."""
    errors = [error for each in (first, second) if (error := each.manifest.get("cost_error"))]
    return margin_percent((first.manifest, second.manifest), least_certain(errors)) if errors else 0.0


def _statistics(pairs: Pairs, metric: str) -> dict[str, Any]:
    """Return the paired difference, with the interval of the estimates if that is narrower than that of the seeds."""
    baseline, variant = (np.array([pair[side].metrics[metric] for pair in pairs]) for side in (0, 1))
    found = difference_of_pairs(baseline, variant, direction(metric))
    if (
        metric not in ESTIMATED
        or not pairs
        or not all(each.sampling_error for pair in pairs for each in pair)
    ):
        return found
    # Both played the same trajectories, so taking their errors as independent overstates the interval.
    error = fmean(hypot(first.sampling_error, second.sampling_error) for first, second in pairs) / sqrt(
        len(pairs)
    )
    half_width, difference = error * found["mean"], found["difference"]
    if found["verdict"] == "equal" or found["high"] - found["low"] <= 2 * half_width:
        return found
    low, high, scale = difference - half_width, difference + half_width, 100 / found["baseline_mean"]
    ends = {"low": low, "high": high, "low_percent": low * scale, "high_percent": high * scale}
    return found | ends | {"method": "estimates", "verdict": verdict_of(low, high, direction(metric))}


def _doubt(change_percent: float, margin: float, range_percent: tuple[float, float] | None) -> str:
    """Return why the error of the costs could explain a difference, or "".

    The margin is on the ratio of the larger value to the smaller, so a time and a rate get the same verdict.
    """
    if 100 / (100 + margin) < 1 + change_percent / 100 < (100 + margin) / 100:
        return f"the error of the costs could explain a difference of {margin:g} %"
    if range_percent is not None and range_percent[0] < 0 < range_percent[1]:
        return "its range across the uncertain costs includes 0"
    return ""
