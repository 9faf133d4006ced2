"""Measured step times of each GPU plan, so that a harmful plan change is undone and not repeated.

Each plan keeps its ratio of measured to predicted step time. The ratio carries over to other trajectory
lengths, so a slower plan becomes a candidate again once the workload shifts in its favour.
"""

from dataclasses import dataclass
from math import hypot
from typing import Final, TypeAlias

from libra.planner.plan import Plan
from libra.planner.step_model import StepModel
from libra.policies.replanning.settled_steps import Mean

_MIN_STANDARD_ERRORS: Final = 2.0
"""The number of standard errors by which two plans' step times must differ to be significant."""

_Split: TypeAlias = tuple[int, tuple[int, ...]]


@dataclass(slots=True)
class _Trial:
    """The measured performance of one GPU plan.

    Attributes:
        ratio: The measured step time divided by the predicted one.
        error: The relative standard error of `ratio`.
        step_s: The plan's predicted step time for the current workload, multiplied by `ratio`.
    """

    plan: Plan
    ratio: float
    error: float
    step_s: float
    has_lost: bool = False


class Trials:
    """Compares the GPU plans that a run has used by their measured step times.

    Args:
        min_gain_ratio: The fraction of the step time that a plan must save to count as faster.
    """

    def __init__(self, min_gain_ratio: float) -> None:
        self._min_gain_ratio = min_gain_ratio
        self._trials: dict[_Split, _Trial] = {}

    def update(self, model: StepModel, plan: Plan, measured: Mean | None) -> None:
        """Record the current plan's measured step time, and re-estimate all plans for the current lengths.

        Args:
            model: The uncalibrated step model, so that all plans' ratios have the same basis.
        """
        if measured is not None:
            ratio = measured.value_s / model.predict(plan).step_s
            self._trials[_split(plan)] = _Trial(plan, ratio, measured.error_s / measured.value_s, 0.0)
        for trial in self._trials.values():
            trial.step_s = trial.ratio * model.predict(trial.plan).step_s

    def to_return_to(self, plan: Plan) -> Plan | None:
        """Return the fastest earlier plan, or None if none was significantly faster than `plan`.

        If there is such a plan, `plan` is marked for rollback (`has_lost`).
        """
        current = self._trials.get(_split(plan))
        if current is None:
            return None
        faster = [each for each in self._trials.values() if self._significant_gain(current, each)]
        if not faster:
            return None
        current.has_lost = True
        return min(faster, key=lambda each: each.step_s).plan

    def measured_gain(self, before: Plan, after: Plan) -> float | None:
        """Return the fraction of the step time that a plan change saves, or None without a clear measured gain."""
        old, new = self._trials.get(_split(before)), self._trials.get(_split(after))
        return None if old is None or new is None else self._significant_gain(old, new)

    def has_lost(self, plan: Plan) -> bool:
        """Return whether this plan was marked for rollback because an earlier plan was faster."""
        trial = self._trials.get(_split(plan))
        return trial is not None and trial.has_lost

    def _significant_gain(self, old: _Trial, new: _Trial) -> float | None:
        gain = 1 - new.step_s / old.step_s
        return (
            gain
            if gain > max(self._min_gain_ratio, _MIN_STANDARD_ERRORS * hypot(old.error, new.error))
            else None
        )


def _split(plan: Plan) -> _Split:
    return plan.train_gpus, plan.rollout_tp
