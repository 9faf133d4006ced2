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


def with_train_scale(evaluation: Evaluation, factor: float) -> Evaluation:
    """Wrap a plan evaluator so that it simulates training that takes `factor` times as long."""

    def evaluate(
        plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int, train_scale: float = 1.0
    ) -> Sequence[float]:
        return evaluation.evaluate(plans, sizes, num_steps, train_scale * factor)

    return evaluation if factor == 1 else replace(evaluation, evaluate=evaluate)


def with_correction(evaluation: Evaluation, before: Problem, after: Problem, measured: Plan) -> Evaluation:
    """Wrap a plan evaluator so that its step times are calibrated to the measured run.

    Training is simulated at its measured speed. For rollout, each simulated time is multiplied by the ratio of
    the step time model's calibrated and uncalibrated predictions. A part of that calibration only repairs the
    model's formulas, which the simulation does not use, and is left out.

    Args:
        before, after: The planning problem without and with the calibration.
        measured: The plan on which the calibration was measured. It must be among the simulated ones.
    """
    simulate = with_train_scale(evaluation, after.train_scale / before.train_scale).evaluate
    before = replace(before, train_scale=after.train_scale, broadcast_scale=after.broadcast_scale)

    def evaluate(
        plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int, train_scale: float = 1.0
    ) -> Sequence[float]:
        simulated = dict(zip(plans, simulate(plans, sizes, num_steps, train_scale), strict=True))
        rollout_scale = after.rollout_scale / before.rollout_scale
        explained = _explained_scale(StepModel(before, sizes), measured, simulated[measured], rollout_scale)
        old = StepModel(replace(before, rollout_scale=explained * before.rollout_scale), sizes)
        new = StepModel(after, sizes)
        return [simulated[plan] * new.predict(plan).step_s / old.predict(plan).step_s for plan in plans]

    return replace(evaluation, evaluate=evaluate)


def _explained_scale(model: StepModel, plan: Plan, simulated_s: float, measured_scale: float) -> float:
    """Return the factor on rollout, between 1 and `measured_scale`, that brings the model closest to a simulation."""
    scales = np.sort(np.geomspace(1.0, measured_scale, _NUM_SCALES))
    steps_s = model.step_s(
        scales * model.rollout(model.counts(plan.rollout_tp)[None]), model.train_s(plan.train)
    )
    return float(scales[np.argmin(np.abs(steps_s - simulated_s))])
