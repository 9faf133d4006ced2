"""Selection of the GPU allocation plans that the `plan` command simulates.

Unless `--simulate` sets the number of plans, it is limited by a budget on the total simulated agent turns.
"""

from collections.abc import Iterable
from typing import Final

from libra.job.resolved import Resolved
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.sharing import SharedModel, best_shared
from libra.planner.step_model import Prediction
from sim.runner.estimating.sample import expected_steps
from sim.runner.measuring import usual_scale

DEFAULT_PLANS: Final = 3
_TURN_BUDGET: Final = 400_000
"""The default budget of agent turns across all simulations of one `plan` command."""
_MAX_SLOWDOWN_RATIO: Final = 1.3
"""The ratio to the best predicted step time above which a plan is not simulated.

The analytical model's error is smaller than this.
"""


def affordable_plans(job: Resolved, sizes: TrajectorySizes, *, colocates: bool) -> int:
    """Return how many candidate plans to simulate by default, within a budget of simulated agent turns.

    The count covers only disaggregated plans, and excludes the plan in the user's config.

    Args:
        colocates: Whether an equal number of colocated plans must also fit the budget.
    """
    batch_size = job.experiment.batch_size / usual_scale(job.experiment)
    num_plans = int(_TURN_BUDGET / (expected_steps(job) * batch_size * sizes.num_turns.mean())) - 1
    return max(0, min(DEFAULT_PLANS, num_plans // 2 if colocates else num_plans))


def colocated_candidates(problem: Problem, sizes: TrajectorySizes, count: int) -> dict[Plan, Prediction]:
    """Return up to `count` varied colocated plans to simulate, starting with the predicted fastest.

    Plans are grouped by rollout TP size and by whether the trainer uses all GPUs. Only the best of each group
    is considered, because the analytical model ranks plans well within a group. Among the runners-up,
    trainers on all GPUs come first, because the model is too optimistic about smaller trainers.
    """
    best = best_shared(problem, sizes)
    if best is None:
        return {}
    model = SharedModel(problem, sizes)
    plans = model.plans()
    predicted = dict(zip(plans, model.predict_all(plans), strict=True))
    by_kind: dict[tuple[int, bool], Plan] = {_kind(best[0]): best[0]}
    for plan in sorted(predicted, key=lambda each: predicted[each].step_s):
        by_kind.setdefault(_kind(plan), plan)
    first, *others = promising(((plan, predicted[plan].step_s) for plan in by_kind.values()), best[1].step_s)
    others.sort(key=lambda plan: plan.train_gpus < plan.rollout_gpus)
    return {plan: predicted[plan] for plan in [first, *others][:count]}


def promising(timed: Iterable[tuple[Plan, float]], best_s: float) -> list[Plan]:
    """Return the plans worth simulating: those predicted within `_MAX_SLOWDOWN_RATIO` times `best_s`.

    Args:
        timed: Each plan with its predicted step time in seconds.
    """
    return [plan for plan, step_s in timed if step_s <= _MAX_SLOWDOWN_RATIO * best_s]


def _kind(plan: Plan) -> tuple[int, bool]:
    return plan.rollout_tp[0], plan.train_gpus < plan.rollout_gpus
