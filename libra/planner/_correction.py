"""Applies a correction of the step model to simulated steps too."""

from collections.abc import Sequence
from dataclasses import replace

from libra.planner.evaluation import Evaluation
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel


def with_correction(evaluation: Evaluation, before: Problem, after: Problem) -> Evaluation:
    """Scale each plan's simulated step as the correction scales its predicted one, since both use the same costs."""

    def evaluate(plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int) -> Sequence[float]:
        old, new = StepModel(before, sizes), StepModel(after, sizes)
        simulated = zip(plans, evaluation.evaluate(plans, sizes, num_steps), strict=True)
        return [step_s * new.predict(plan).step_s / old.predict(plan).step_s for plan, step_s in simulated]

    return replace(evaluation, evaluate=evaluate)
