"""Simulates two setups of a search with each uncertain cost raised, for the range of the gain."""

from collections.abc import Collection
from dataclasses import replace

from libra.config._findings.uncertain_costs import moves_of, notable_in_any
from libra.config.schema import ExperimentConfig
from sim.results._cost_range import CostRange, Effect, effect_of
from sim.search._confirming import Confirmed
from sim.search.trials import Trial, throughput


def range_of_gain(baseline: Confirmed, arm: Confirmed, num_steps: int, num_seeds: int) -> CostRange | None:
    """Return the range of the arm's gain, or None if a run fails. Raises UserError.

    num_steps, num_seeds: of the runs with a raised cost. A cost's effect shows in fewer of both than a gain needs.
    """
    if baseline.error or arm.error:
        return None
    notable = notable_in_any((_experiment(each), each.measurements[0].metrics) for each in (baseline, arm))
    before, after = (_effects(each.repeated(num_steps, num_seeds), notable) for each in (baseline, arm))
    return CostRange.of(arm.rate / baseline.rate, before, after) if before and after else None


def _experiment(setup: Confirmed) -> ExperimentConfig:
    return setup.source.cell(setup.trials[0]).resolve().experiment


def _effects(setup: Confirmed, notable: Collection[str]) -> list[Effect]:
    """Return the effect of each cost on one setup, or none at all if a run fails."""
    moves = moves_of(_experiment(setup), notable)
    moved = [_moved(trial, cost.name, settings) for cost, settings in moves for trial in setup.trials]
    found = iter(setup.source.run(moved))  # One call, so that a cluster runs them side by side.
    effects: list[Effect] = []
    for cost, _ in moves:
        effect = effect_of(cost, setup.rates, [throughput([next(found)]) for _ in setup.trials])
        if effect is None:
            return []
        effects.append(effect)
    return effects


def _moved(trial: Trial, cost_name: str, settings: dict[str, object]) -> Trial:
    return replace(trial, label=f"{trial.label}, with {cost_name} raised", settings=trial.settings | settings)
