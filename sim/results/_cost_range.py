"""The range of a gain across the uncertain costs.

Each cost was raised once by its error bar in each arm, on the same few seeds. That gives the cost's effect on the
logarithm of the gain. The errors of different costs count as independent, so their effects add in quadrature:

    spread = sqrt(sum of effect^2),  and the ratio of the arms lies between ratio / e^spread and ratio * e^spread.

A cost that both arms share has one effect, the difference of its effects on each. Other costs have one for each arm.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import exp, expm1, isfinite, log, sqrt
from statistics import fmean, variance
from typing import Final, NamedTuple

from libra.config._findings.uncertain_costs import UncertainCost

ONLY_SEEDS: Final = (
    "Its interval covers only seeds; sweep.cost_range: always adds the range across uncertain costs."
)

_LAYOUT_FACTOR: Final = 1.10
"""How far the training of one layout may be off beside that of another, as single ranks were on an H200."""
_MOST_BARS: Final = 3.0
"""A cost at which the gain would vanish is named only within so many of its error bars."""
_NEGLIGIBLE: Final = 0.005


class Effect(NamedTuple):
    """logs: for each seed, the logarithm of a metric with the cost raised, over the metric without."""

    cost: UncertainCost
    logs: tuple[float, ...]

    @property
    def square(self) -> float:
        """The square of the mean effect, less what the scatter between seeds adds to that square."""
        scatter = variance(self.logs) / len(self.logs) if len(self.logs) > 1 else 0.0
        return max(0.0, fmean(self.logs) ** 2 - scatter)


def effect_of(cost: UncertainCost, before: Sequence[float], after: Sequence[float]) -> Effect | None:
    """Return the effect from a metric's values on each seed, or None unless all of them are positive."""
    if not all(isfinite(each) and each > 0 for each in (*before, *after)):
        return None
    return Effect(cost, tuple(log(moved / given) for given, moved in zip(before, after, strict=True)))


@dataclass(frozen=True, slots=True)
class CostRange:
    """log_gain, spread: see the module. largest: the effect with the largest share of the spread."""

    log_gain: float
    spread: float
    largest: Effect

    @classmethod
    def of(cls, ratio: float, baseline: Sequence[Effect], arm: Sequence[Effect]) -> "CostRange":
        """ratio: of the arm's mean over the baseline's."""
        effects = _effects_on_gain(baseline, arm)
        spread = sqrt(sum(each.square for each in effects))
        return cls(log(ratio), spread, max(effects, key=lambda each: each.square))

    @property
    def low_percent(self) -> float:
        """The lower end of the gain."""
        return 100 * expm1(self.log_gain - self.spread)

    @property
    def high_percent(self) -> float:
        """The upper end of the gain."""
        return 100 * expm1(self.log_gain + self.spread)

    @property
    def margin_percent(self) -> float:
        """The size that a difference of this sign needs for its range to leave out 0."""
        return 100 * abs(expm1(self.spread if self.log_gain > 0 else -self.spread))

    def content(self) -> dict[str, float | str]:
        """Return the range as a file has it."""
        ends = {"low_percent": self.low_percent, "high_percent": self.high_percent}
        return {**ends, "cost": self.largest.cost.name, "measure": self.largest.cost.measure}

    def ends(self) -> str:
        """Return `-1.0 to +64.2 %`."""
        return f"{self.low_percent:+z.1f} to {self.high_percent:+z.1f} %"

    def __str__(self) -> str:
        text = f"Across the uncertain costs, the difference is {self.ends()}."
        if self.spread < _NEGLIGIBLE:
            return text
        cost = self.largest.cost
        text += f" It depends most on {cost.name} ({cost.doubt}), which may be off by a factor of {cost.factor:.3g}."
        bars = -self.log_gain / fmean(self.largest.logs)
        if abs(bars) <= _MOST_BARS:
            text += f" It vanishes at {exp(bars * log(cost.factor)):.2f} times that cost."
        return f"{text} To measure that cost, {cost.measure}."


def _effects_on_gain(baseline: Sequence[Effect], arm: Sequence[Effect]) -> list[Effect]:
    signed = [*(_times(each, -1.0) for each in baseline), *arm]
    by_identity: dict[str, Effect] = {}
    for effect in (*signed, *_of_layouts(signed)):
        if other := by_identity.get(effect.cost.identity):
            effect = Effect(effect.cost, tuple(a + b for a, b in zip(effect.logs, other.logs, strict=True)))
        by_identity[effect.cost.identity] = effect
    return list(by_identity.values())


def _times(effect: Effect, factor: float) -> Effect:
    return Effect(effect.cost, tuple(factor * each for each in effect.logs))


def _of_layouts(effects: Sequence[Effect]) -> Iterator[Effect]:
    """Yield the part of training's error that belongs to each layout, if the arms have different ones."""
    by_layout: Mapping[str, Effect] = {each.cost.layout: each for each in effects if each.cost.layout}
    if len(by_layout) < 2:
        return
    for layout, effect in by_layout.items():
        name, doubt = f"training with {layout}", "the error of single ranks"
        cost = replace(effect.cost, name=name, identity=name, factor=_LAYOUT_FACTOR, doubt=doubt)
        yield _times(Effect(cost, effect.logs), log(_LAYOUT_FACTOR) / log(effect.cost.factor))
