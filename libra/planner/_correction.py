"""Corrects simulated step times with the scale factors that were fitted to a run's measured steps."""

from collections.abc import Sequence
from dataclasses import replace

from libra.planner.evaluation import Evaluation
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel


def with_correction(evaluation: Evaluation, before: Problem, after: Problem) -> Evaluation:
    """Wrap a simulation-based plan evaluator so that its step times are calibrated to the measured run.

    Each simulated time is multiplied by the ratio of the analytic model's calibrated and uncalibrated
    predictions. This is valid because the simulator and the model use the same costs.

    Args:
        before, after: The planning problem without and with the calibration.
    """

    def evaluate(plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int) -> Sequence[float]:
        old, new = StepModel(before, sizes), StepModel(after, sizes)
        simulated = zip(plans, evaluation.evaluate(plans, sizes, num_steps), strict=True)
        return [step_s * new.predict(plan).step_s / old.predict(plan).step_s for plan, step_s in simulated]

    return replace(evaluation, evaluate=evaluate)
