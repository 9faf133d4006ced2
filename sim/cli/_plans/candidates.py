"""Chooses the plans that `plan` simulates, within a budget of turns if the user has named no number."""

from collections.abc import Iterable
from typing import Final

from libra.planner.evaluation import turns_of_a_plan
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.sharing import SharedModel, best_shared
from libra.planner.step_model import Prediction

DEFAULT_PLANS: Final = 3
_MOST_TURNS: Final = 400_000
"""What all simulations of a plain `plan` may have together."""
_HOPELESS: Final = 1.3
"""A plan is not simulated if its predicted step is so many times that of the best. The model errs by less."""


def affordable_plans(problem: Problem, sizes: TrajectorySizes, *, colocates: bool) -> int:
    """Return how many splits are simulated by default, and as many colocated plans, beside the configured one."""
    num_plans = int(_MOST_TURNS / turns_of_a_plan(problem, sizes)) - 1
    return max(0, min(DEFAULT_PLANS, num_plans // 2 if colocates else num_plans))


def colocated_candidates(problem: Problem, sizes: TrajectorySizes, count: int) -> dict[Plan, Prediction]:
    """Return the model's best colocated plan, and then the best of other kinds.

    A kind is a TP size with a trainer on all GPUs, or on a part. The model compares plans of one kind well, but is
    too fast for a trainer on a part. So trainers on all GPUs come first.
    """
    best = best_shared(problem, sizes)
    if best is None:
        return {}
    model = SharedModel(problem, sizes)
    predicted = {plan: model.predict(plan) for plan in model.plans()}
    by_kind: dict[tuple[int, bool], Plan] = {_kind(best[0]): best[0]}
    for plan in sorted(predicted, key=lambda each: predicted[each].step_s):
        by_kind.setdefault(_kind(plan), plan)
    first, *others = promising(((plan, predicted[plan].step_s) for plan in by_kind.values()), best[1].step_s)
    others.sort(key=lambda plan: plan.train_gpus < plan.rollout_gpus)
    return {plan: predicted[plan] for plan in [first, *others][:count]}


def promising(timed: Iterable[tuple[Plan, float]], best_s: float) -> list[Plan]:
    """Return the plans that a simulation could still find faster than one whose predicted step is `best_s`."""
    return [plan for plan, step_s in timed if step_s <= _HOPELESS * best_s]


def _kind(plan: Plan) -> tuple[int, bool]:
    return plan.rollout_tp[0], plan.train_gpus < plan.rollout_gpus
