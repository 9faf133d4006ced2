"""Remembers how fast each plan of a run really was, so that a change that lost is undone and not repeated.

A trial keeps the ratio of measured to predicted steps. That ratio carries over to other lengths, so a plan that lost
becomes a candidate again once the workload has changed in its favour.
"""

from dataclasses import dataclass
from math import hypot
from typing import Final, TypeAlias

from libra.planner.plan import Plan
from libra.planner.step_model import StepModel
from libra.policies.planning._settled_steps import Mean

_CLEAR: Final = 2.0
"""Standard errors by which two plans must differ."""

_Split: TypeAlias = tuple[int, tuple[int, ...]]


@dataclass(slots=True)
class _Trial:
    """ratio, error: of the measured step to the predicted one. step_s: what that makes of today's prediction."""

    plan: Plan
    ratio: float
    error: float
    step_s: float
    has_lost: bool = False


class Trials:
    """See the module. min_gain_ratio: the share of a step that an earlier plan must have saved."""

    def __init__(self, min_gain_ratio: float) -> None:
        self._min_gain_ratio = min_gain_ratio
        self._trials: dict[_Split, _Trial] = {}

    def update(self, model: StepModel, plan: Plan, measured: Mean | None) -> None:
        """Take in the steps of the plan in force, and price all trials for today's lengths.

        model: without corrections, so that all ratios have the same basis.
        """
        if measured is not None:
            ratio = measured.value_s / model.predict(plan).step_s
            self._trials[_split(plan)] = _Trial(plan, ratio, measured.error_s / measured.value_s, 0.0)
        for trial in self._trials.values():
            trial.step_s = trial.ratio * model.predict(trial.plan).step_s

    def to_return_to(self, plan: Plan) -> Plan | None:
        """Return the earlier plan that was clearly faster than this one, which has then lost."""
        current = self._trials.get(_split(plan))
        if current is None:
            return None
        faster = [each for each in self._trials.values() if self._clear_gain(current, each)]
        if not faster:
            return None
        current.has_lost = True
        return min(faster, key=lambda each: each.step_s).plan

    def measured_gain(self, before: Plan, after: Plan) -> float | None:
        """Return the share of a step that a change saves, or None if the measured steps show no gain."""
        old, new = self._trials.get(_split(before)), self._trials.get(_split(after))
        return None if old is None or new is None else self._clear_gain(old, new)

    def has_lost(self, plan: Plan) -> bool:
        """Return whether this plan was given up for an earlier one."""
        trial = self._trials.get(_split(plan))
        return trial is not None and trial.has_lost

    def _clear_gain(self, old: _Trial, new: _Trial) -> float | None:
        gain = 1 - new.step_s / old.step_s
        return gain if gain > max(self._min_gain_ratio, _CLEAR * hypot(old.error, new.error)) else None


def _split(plan: Plan) -> _Split:
    return plan.train_gpus, plan.rollout_tp
