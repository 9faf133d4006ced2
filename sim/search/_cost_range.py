"""Simulates two setups of a search with each uncertain cost raised, for the range of the gain."""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from libra.config._findings.uncertain_costs import NUM_SEEDS, moves_of, notable_costs
from sim.results._cost_range import CostRange, Effect, effect_of
from sim.search.trials import Measurement, Trial, Trials, throughput


class Arm(NamedTuple):
    """A setup's trial and its measurement on each fresh seed."""

    trials: Sequence[Trial]
    measurements: Sequence[Measurement]

    @property
    def rate(self) -> float:
        """The mean of the seeds' throughputs."""
        return sum(throughput([each]) for each in self.measurements) / len(self.measurements)


def range_of_gain(trials: Trials, baseline: Arm, winner: Arm) -> CostRange | None:
    """Return the range of the winner's gain, or None if a run fails. Raises UserError."""
    arms = (baseline, winner)
    if any(each.error for arm in arms for each in arm.measurements):
        return None
    experiments = [trials.cell(arm.trials[0]).resolve().experiment for arm in arms]
    notable = set[str]()
    for experiment, arm in zip(experiments, arms, strict=True):
        notable |= notable_costs(experiment, arm.measurements[0].metrics)
    moves = [
        (side, cost, [_moved(trial, cost.name, settings) for trial in arms[side].trials[:NUM_SEEDS]])
        for side, experiment in enumerate(experiments)
        for cost, settings in moves_of(experiment, notable)
    ]
    # One call, so that a cluster runs them side by side.
    found = iter(trials.run([trial for _, _, own in moves for trial in own]))
    effects: tuple[list[Effect], list[Effect]] = ([], [])
    for side, cost, own in moves:
        before = [throughput([each]) for each in arms[side].measurements[:NUM_SEEDS]]
        effect = effect_of(cost, before, [throughput([next(found)]) for _ in own])
        if effect is None:
            return None
        effects[side].append(effect)
    return CostRange.of(winner.rate / baseline.rate, *effects)


def _moved(trial: Trial, cost_name: str, settings: dict[str, object]) -> Trial:
    return replace(trial, label=f"{trial.label}, with {cost_name} raised", settings=trial.settings | settings)
