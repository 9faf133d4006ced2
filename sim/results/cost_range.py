"""Computes an uncertainty range for a variant's simulated gain over its baseline.

The simulator's costs (time estimates, such as for decoding or training) have error bars. A sweep reruns each
variant on the same few seeds, raising one cost at a time by its error bar. The change in the log of the gain
is that cost's *effect*. Errors of different costs are treated as independent:

    spread = sqrt(sum of effect^2)
    range = [ratio / e^spread, ratio * e^spread]

- A cost that both variants share has one effect, the difference between its effects on each. Other costs have
  one per variant.
- Engines of different TP sizes share most of their error.
- A change of scheduling policy adds an error term that sets a minimum spread, because the simulator also has
  errors that no cost describes.
- Against an on-policy variant, the range is wider at the end that favours asynchrony.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import exp, expm1, hypot, isfinite, log, nan, sqrt
from statistics import fmean, variance
from typing import Any, Final, NamedTuple

from libra.core.asynchrony import stored_batches_ahead
from libra.cost.accuracy import ASYNCHRONY_FACTOR
from libra.job.findings.margins import UncertainCost
from libra.migrations.tree import value_of
from libra.record.reader import Run
from sim.sweeps.cost_sensitivity import Moved, key_of

ONLY_SEEDS: Final = (
    "Its interval covers only seeds; sweep.cost_range: always adds the range across uncertain costs."
)

_LAYOUT_FACTOR: Final = 1.10
"""The error factor of one parallel layout's training time relative to another's, as seen for single ranks on
an H200.
"""
_OWN_TP_ERROR: Final = 0.55
"""The fraction of an inference engine's error bar that is specific to its TP size, chosen to fit published ratios."""
_POLICY_FACTOR: Final = 1.15
"""The error factor of a scheduling policy's simulated gain: the largest error among the five methods in
`benchmarks.accuracy.ranking`.
"""
_SMALL_GAIN_ERROR: Final = 0.75
"""The error of a small simulated policy gain, as a fraction of the gain's logarithm, chosen to fit six
published gains.
"""
_POLICIES: Final = (
    "policies",
    "heterogeneous_rollout.scheduling",
    "heterogeneous_rollout.engine.speculation",
    "global_resource_planner",
    "start_ahead",
    "stream_training",
    "partial_rollout",
    "max_concurrent_rollouts",
    "max_head_offpolicyness",
    "max_batches_ahead",
    "drain_interval",
)
_SPEEDS: Final = {"trained_tokens_per_s": 1} | dict.fromkeys(
    ("step_s", "makespan_s", "gpu_time_s", "job_hours", "job_gpu_hours"), -1
)
"""The metrics of a training job's speed, each with the direction in which it moves if the job gets faster."""
_MAX_ERROR_BARS: Final = 3.0
"""The cost at which a gain would vanish is reported only if it is within this many error bars."""
_NEGLIGIBLE: Final = 0.005


class Effect(NamedTuple):
    """The sensitivity of a metric to one of the simulator's uncertain time estimates (`cost`).

    Attributes:
        logs: For each seed, log(metric with the estimate raised by its error bar / original metric).
    """

    cost: UncertainCost
    logs: tuple[float, ...]

    @property
    def square(self) -> float:
        """The squared mean of `logs`, minus the bias from noise between seeds, and at least 0."""
        scatter = variance(self.logs) / len(self.logs) if len(self.logs) > 1 else 0.0
        return max(0.0, fmean(self.logs) ** 2 - scatter)


def effect_of(cost: UncertainCost, before: Sequence[float], after: Sequence[float]) -> Effect | None:
    """Return a metric's sensitivity to one simulator time estimate, as log(after / before) per seed.

    Return None unless all values are finite and positive.

    Args:
        after: The metric with the estimate raised by its error bar.
    """
    if not all(isfinite(each) and each > 0 for each in (*before, *after)):
        return None
    return Effect(cost, tuple(log(moved / given) for given, moved in zip(before, after, strict=True)))


@dataclass(frozen=True, slots=True)
class CostRange:
    """A variant's simulated gain over its baseline, with the range implied by cost model uncertainty.

    Attributes:
        log_gain: The logarithm of the ratio of variant to baseline.
        spread: The distance from `log_gain` to each end of the range.
        largest: The sensitivity to the time estimate that contributes most to the spread.
        policy_spread: The part of the spread that allows for error in simulating a scheduling policy.
        tail: Extra log error at one end of the range: the upper end if positive, and the lower if negative.
    """

    log_gain: float
    spread: float
    largest: Effect
    policy_spread: float = 0.0
    tail: float = 0.0

    @classmethod
    def of(
        cls,
        ratio: float,
        baseline: Sequence[Effect],
        arm: Sequence[Effect],
        *,
        of_policy: bool = False,
        favoured_end: int = 0,
    ) -> "CostRange":
        """Compute the uncertainty range of a variant's gain over its baseline.

        Args:
            ratio: The variant's mean divided by the baseline's.
            baseline: The baseline's sensitivity to each uncertain time estimate.
            arm: The same for the variant.
            of_policy: Whether the two differ in scheduling (`differ_in_policy`), which widens the range.
            favoured_end: The end that favours asynchrony (`asynchronous_end`), which is then further out.
        """
        effects = _effects_on_gain(baseline, arm)
        own = min(log(_POLICY_FACTOR), _SMALL_GAIN_ERROR * abs(log(ratio))) if of_policy else 0.0
        spread = sqrt(own**2 + sum(each.square for each in effects))
        return cls(
            log(ratio),
            spread,
            max(effects, key=lambda each: each.square),
            own,
            favoured_end * log(ASYNCHRONY_FACTOR),
        )

    @property
    def low_percent(self) -> float:
        """The lower end of the gain's range, in percent."""
        return 100 * expm1(self.log_gain - hypot(self.spread, min(0.0, self.tail)))

    @property
    def high_percent(self) -> float:
        """The upper end of the gain's range, in percent."""
        return 100 * expm1(self.log_gain + hypot(self.spread, max(0.0, self.tail)))

    def content(self) -> dict[str, float | str]:
        """Return the range as a dict, with the time estimate that matters most and how to measure it."""
        ends = {"low_percent": self.low_percent, "high_percent": self.high_percent}
        return {**ends, "cost": self.largest.cost.name, "measure": self.largest.cost.measure}

    def ends(self) -> str:
        """Format the range, as in `-1.0 to +64.2 %`."""
        return f"{self.low_percent:+z.1f} to {self.high_percent:+z.1f} %"

    def __str__(self) -> str:
        text = f"Across the uncertain costs, the difference is {self.ends()}."
        # Do not suggest measuring a cost if the policy's own error is far larger.
        if self.spread < hypot(self.policy_spread, max(_NEGLIGIBLE, self.policy_spread / 3)):
            return text
        cost, subject = self.largest.cost, "Of the costs, it" if self.policy_spread >= _NEGLIGIBLE else "It"
        text += f" {subject} depends most on {cost.name} ({cost.doubt}),"
        text += f" which may be off by a factor of {cost.factor:.3g}."
        bars = -self.log_gain / fmean(self.largest.logs)
        if abs(bars) <= _MAX_ERROR_BARS:
            text += f" It vanishes at {exp(bars * log(cost.factor)):.2f} times that cost."
        return f"{text} To measure that cost, {cost.measure}."


def differ_in_policy(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Return whether two resolved configs differ in how they schedule work.

    This covers policies, optimizations such as partial rollout, and limits on in-flight work.
    """
    return any(value_of(dict(first), key) != value_of(dict(second), key) for key in _POLICIES)


def asynchronous_end(baseline: Mapping[str, Any], arm: Mapping[str, Any], metric: str) -> int:
    """Return which end of a gain's uncertainty range favours the asynchronous config: 1 for upper, -1 for lower.

    It is 0 unless exactly one of the two configs is on-policy, and `metric` measures speed.
    """
    return _SPEEDS.get(metric, 0) * (bool(stored_batches_ahead(arm)) - bool(stored_batches_ahead(baseline)))


def _effects_on_gain(baseline: Sequence[Effect], arm: Sequence[Effect]) -> list[Effect]:
    signed = [*(_scaled(each, -1.0) for each in baseline), *arm]
    by_identity: dict[str, Effect] = {}
    for effect in (*signed, *_layout_effects(signed)):
        if other := by_identity.get(effect.cost.identity):
            effect = Effect(effect.cost, tuple(a + b for a, b in zip(effect.logs, other.logs, strict=True)))
        by_identity[effect.cost.identity] = effect
    families: dict[str, list[Effect]] = {}
    for effect in by_identity.values():
        families.setdefault(effect.cost.family or effect.cost.identity, []).append(effect)
    return [each for family in families.values() for each in _with_shared_error(family)]


def _with_shared_error(family: Sequence[Effect]) -> Sequence[Effect]:
    """Split the sensitivity to an engine's timing error into shared and per-TP-size parts.

    Args:
        family: The sensitivities to one time estimate, such as decoding, at each TP size.
    """
    if len(family) == 1:
        return family
    cost = max(family, key=lambda each: each.cost.factor).cost
    name = f"{cost.name.partition(' at TP')[0]} at every TP size"
    logs = tuple(map(sum, zip(*(each.logs for each in family), strict=True)))
    shared = _fraction_of(Effect(replace(cost, name=name), logs), sqrt(1 - _OWN_TP_ERROR**2))
    return [shared, *(_fraction_of(each, _OWN_TP_ERROR) for each in family)]


def _fraction_of(effect: Effect, fraction: float) -> Effect:
    """Scale a sensitivity as if the time estimate had been raised by only `fraction` of its error bar."""
    return _scaled(Effect(replace(effect.cost, factor=effect.cost.factor**fraction), effect.logs), fraction)


def _scaled(effect: Effect, factor: float) -> Effect:
    return Effect(effect.cost, tuple(factor * each for each in effect.logs))


def _layout_effects(effects: Sequence[Effect]) -> Iterator[Effect]:
    """Yield an extra training time error term for each trainer parallel layout, if there are several."""
    by_layout: Mapping[str, Effect] = {each.cost.layout: each for each in effects if each.cost.layout}
    if len(by_layout) < 2:
        return
    for layout, effect in by_layout.items():
        name, doubt = f"training with {layout}", "the error of single ranks"
        cost = replace(effect.cost, name=name, identity=name, factor=_LAYOUT_FACTOR, doubt=doubt)
        yield _scaled(Effect(cost, effect.logs), log(_LAYOUT_FACTOR) / log(effect.cost.factor))


def range_of_pairs(
    pairs: Sequence[tuple[Run, Run]], moved: Mapping[str, Sequence[Moved]], metric: str
) -> CostRange | None:
    """Return a variant's gain in `metric` with its range under cost model error, or None if unavailable.

    Args:
        pairs: The (baseline, variant) runs for each seed.
        moved: For each run's key, the results of reruns that each raised one time estimate by its error bar.
            Both baseline and variant need reruns.
    """
    known = [pair for pair in pairs if all(key_of(run) in moved for run in pair)] if moved else []
    if not known:
        return None
    baseline, arm = (_effects(runs, moved, metric) for runs in zip(*known, strict=True))
    if not (baseline and arm):
        return None
    before, after = (fmean(run.summary[metric] for run in runs) for runs in zip(*pairs, strict=True))
    if not (before > 0 and after > 0):
        return None
    first, second = (run.config for run in known[0])
    end = asynchronous_end(first, second, metric)
    return CostRange.of(
        after / before, baseline, arm, of_policy=differ_in_policy(first, second), favoured_end=end
    )


def _effects(runs: Sequence[Run], moved: Mapping[str, Sequence[Moved]], metric: str) -> list[Effect]:
    """Return how sensitive a variant's metric is to each uncertain time estimate, or [] if any is unknown."""
    by_seed = [{each.cost: each.metrics.get(metric, nan) for each in moved[key_of(run)]} for run in runs]
    before = [run.summary.get(metric, nan) for run in runs]
    effects: list[Effect] = []
    for cost in by_seed[0]:
        effect = effect_of(cost, before, [values.get(cost, nan) for values in by_seed])
        if effect is None:
            return []
        effects.append(effect)
    return effects
