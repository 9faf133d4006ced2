"""Applies the calibration of the analytic step time model to simulated step times too."""

from collections.abc import Sequence
from dataclasses import replace

from libra.planner.evaluation import Evaluation
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel


def with_correction(evaluation: Evaluation, before: Problem, after: Problem) -> Evaluation:
    """Wrap a simulation-based plan evaluator so that it reflects the step time model's calibration.

    Each simulated step time is scaled by the ratio of the plan's predictions under `after` and `before`. This
    is valid because the simulator and the model use the same costs.
    """

    def evaluate(plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int) -> Sequence[float]:
        old, new = StepModel(before, sizes), StepModel(after, sizes)
        simulated = zip(plans, evaluation.evaluate(plans, sizes, num_steps), strict=True)
        return [step_s * new.predict(plan).step_s / old.predict(plan).step_s for plan, step_s in simulated]

    return replace(evaluation, evaluate=evaluate)
