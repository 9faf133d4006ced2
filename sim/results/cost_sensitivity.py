"""Estimates how far cost model error could change a comparison of two sweep variants.

The input is reruns in which one time estimate was raised by its error bar.
"""

from collections.abc import Mapping, Sequence
from math import nan
from statistics import fmean

from libra.record.reader import Run
from sim.results.cost_range import CostRange, Effect, asynchronous_end, differ_in_policy, effect_of
from sim.sweeps.cost_sensitivity import Moved, key_of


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
