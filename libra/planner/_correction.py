"""Corrects simulated step times with the scale factors that were fitted to a run's measured steps."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from libra.planner.evaluation import Evaluation
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel

_NUM_SCALES: Final = 33


def with_correction(
    evaluation: Evaluation, before: Problem, after: Problem, measured: Plan | None = None
) -> Evaluation:
    """Wrap a simulation-based plan evaluator so that its step times are calibrated to the measured run.

    Each simulated time is multiplied by the ratio of the analytic model's calibrated and uncalibrated
    predictions. This is valid because the simulator and the model use the same costs.

    Args:
        before, after: The planning problem without and with the calibration.
        measured: The plan on which the calibration was measured. It must be among the simulated ones. A part
            of the calibration repairs the model's formulas, which the simulation does not use. That part is
            found on this plan, and left out.
    """

    def evaluate(plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int) -> Sequence[float]:
        simulated = dict(zip(plans, evaluation.evaluate(plans, sizes, num_steps), strict=True))
        old, new = StepModel(before, sizes), StepModel(after, sizes)
        if measured is not None and after.rollout_scale != before.rollout_scale:
            scale = _explained_scale(old, measured, simulated[measured], after.rollout_scale / before.rollout_scale)
            old = StepModel(replace(before, rollout_scale=scale * before.rollout_scale), sizes)
        return [simulated[plan] * new.predict(plan).step_s / old.predict(plan).step_s for plan in plans]

    return replace(evaluation, evaluate=evaluate)


def _explained_scale(model: StepModel, plan: Plan, simulated_s: float, measured_scale: float) -> float:
    """Return the factor on rollout, between 1 and `measured_scale`, that brings the model closest to a simulation."""
    scales = np.sort(np.geomspace(1.0, measured_scale, _NUM_SCALES))
    steps_s = model.step_s(scales * model.rollout(model.counts(plan.rollout_tp)[None]), model.train_s(plan.train))
    return float(scales[np.argmin(np.abs(steps_s - simulated_s))])
