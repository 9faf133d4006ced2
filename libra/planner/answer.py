"""Handles a scheduling policy's request for a GPU allocation plan, in both simulated and real runs.

`functools.partial(answer, problem)` implements `libra.core.ports.Solve`.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from libra.core.actions import SolvePlan
from libra.core.errors import UserError
from libra.core.ports import Solution
from libra.cost.training.layout_search import ParallelSizes
from libra.planner.evaluation import Evaluation, check, solve_and_simulate
from libra.planner.history import TrajectorySizes, sizes_in
from libra.planner.problem import Plan, Problem
from libra.planner.step_model import Prediction, StepModel, predict
from libra.planner.train_options import layout_of, train_layouts

_MIN_RESTART_GAIN: Final = 0.01
"""The relative gain that a new trainer layout of the same GPU count must exceed to justify a restart. It is
below the step time model's error.
"""

_NUM_SCALES: Final = 33


def answer(problem: Problem, asked: SolvePlan, evaluation: Evaluation | None = None) -> Solution:
    """Find the best GPU allocation, or check the one that a policy names, and compare it with the current one.

    Args:
        asked: The request, with the current allocation and the lengths of recent trajectories.
        evaluation: How to simulate candidate plans, or None to rely on predicted step times.

    Returns:
        The solution. Its `rollout_s` is the time to generate a batch or, if larger, the step time that the
            staleness bound imposes.

    Raises:
        UserError: If no plan is feasible, the request has no trajectories, or a plan cannot be checked.
    """
    sizes = sizes_in(asked)
    current = _plan_of(problem, asked.train_layout, asked.rollout_tp)
    measured = {
        "train_scale": asked.train_scale,
        "rollout_scale": asked.rollout_scale,
        "broadcast_scale": asked.broadcast_scale,
        "kept_share": asked.kept_share or problem.kept_share,
    }
    if any(getattr(problem, name) != value for name, value in measured.items()):
        corrected = replace(problem, **measured)
        problem, evaluation = (
            corrected,
            evaluation and _with_correction(evaluation, problem, corrected, current),
        )
    if asked.checked_layout:
        plan = _plan_of(problem, asked.checked_layout, asked.wanted_rollout_tp)
        return _checked(problem, sizes, plan, current, evaluation)
    if asked.wanted_rollout_tp:
        problem, evaluation = _with_wanted_split(problem, asked, current), None
    found, simulated = solve_and_simulate(problem, sizes, current, evaluation)
    assert found.current is not None
    modelled = _solution(found.plan, found.prediction, found.current.step_s, found.lower_bound_s)
    if evaluation is None or simulated is None:
        kept = replace(found.plan, train=current.train)
        if _avoids_restart(problem, kept, found.plan):
            prediction = predict(problem, kept, sizes)
            if prediction.step_s <= (1 + _MIN_RESTART_GAIN) * found.prediction.step_s:
                return _solution(kept, prediction, found.current.step_s, found.lower_bound_s)
        return modelled
    plan = simulated.choice(evaluation.min_gain_ratio)
    prediction = found.prediction if plan == found.plan else predict(problem, plan, sizes)
    return replace(
        _solution(plan, prediction, simulated.step_under(current), found.lower_bound_s),
        step_s=simulated.step_under(plan),
        modelled_layout=modelled.train_layout,
        modelled_rollout_tp=modelled.rollout_tp,
        modelled_plan_s=simulated.step_under(found.plan),
    )


def _plan_of(problem: Problem, train_layout: tuple[int, ...], rollout_tp: tuple[int, ...]) -> Plan:
    *parallel_sizes, _, micro_batch_tokens = train_layout
    layout = layout_of(problem, ParallelSizes(*parallel_sizes), micro_batch_tokens).with_numbers(train_layout)
    return Plan(layout, tuple(sorted(rollout_tp, reverse=True)), problem.model.attention_dp)


def _checked(
    problem: Problem, sizes: TrajectorySizes, plan: Plan, current: Plan, evaluation: Evaluation | None
) -> Solution:
    """Return `plan` as the solution, with its simulated step time and that of the current plan."""
    simulated = check(problem, sizes, (plan, current), evaluation)
    return replace(
        _solution(plan, predict(problem, plan, sizes), simulated.step_under(current), lower_bound_s=0.0),
        step_s=simulated.step_under(plan),
    )


def _avoids_restart(problem: Problem, kept: Plan, best: Plan) -> bool:
    """Return whether choosing the plan `kept` over `best` would avoid restarting Libra's own trainer.

    `kept` has the running trainer layout. That layout must still be allowed, and use as many GPUs as the
    trainer in `best`.
    """
    layout = kept.train
    if (
        layout.implementation != "libra"
        or kept.train_gpus != best.train_gpus
        or layout.numbers == best.train.numbers
    ):
        return False
    return any(each.numbers == layout.numbers for each in train_layouts(problem, kept.train_gpus))


def _with_wanted_split(problem: Problem, asked: SolvePlan, current: Plan) -> Problem:
    """Fix the trainer's GPU count and the rollout replicas to those that `asked` requests.

    The search then chooses only the trainer's parallel layout. If the trainer keeps its GPU count, its layout
    is fixed too.
    """
    wanted = {"train_gpus": asked.wanted_train_gpus, "rollout_tp_list": asked.wanted_rollout_tp}
    problem = replace(problem, constraints=replace(problem.constraints, **wanted))
    if asked.wanted_train_gpus != current.train_gpus:
        if problem.abilities.layout:
            raise UserError(
                f"is false, so the trainer keeps its {current.train_gpus} GPUs",
                key="global_resource_planner.runtime_reconfigure_training",
                fix="set it to true",
            )
        return problem
    return replace(problem, abilities=replace(problem.abilities, layout=asked.train_layout))


def _solution(plan: Plan, prediction: Prediction, current_step_s: float, lower_bound_s: float) -> Solution:
    return Solution(
        train_layout=plan.train.numbers,
        rollout_tp=plan.rollout_tp,
        step_s=prediction.step_s,
        train_s=prediction.train_s,
        rollout_s=max(prediction.rollout_s, prediction.staleness_s),
        current_step_s=current_step_s,
        lower_bound_s=lower_bound_s,
    )


def with_train_scale(evaluation: Evaluation, factor: float) -> Evaluation:
    """Wrap a plan evaluator so that it simulates training that takes `factor` times as long."""

    def evaluate(
        plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int, train_scale: float = 1.0
    ) -> Sequence[float]:
        return evaluation.evaluate(plans, sizes, num_steps, train_scale * factor)

    return evaluation if factor == 1 else replace(evaluation, evaluate=evaluate)


def _with_correction(evaluation: Evaluation, before: Problem, after: Problem, measured: Plan) -> Evaluation:
    """Wrap a plan evaluator so that its step times are calibrated to the measured run.

    Training is simulated at its measured speed. For rollout, each simulated time is multiplied by the ratio of
    the step time model's calibrated and uncalibrated predictions. The part of the calibration that only corrects the
    model's formulas is left out, as the simulation does not use them.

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
    """Return the factor on rollout time, from 1 to `measured_scale`, at which `model` best matches `simulated_s`."""
    scales = np.sort(np.geomspace(1.0, measured_scale, _NUM_SCALES))
    steps_s = model.step_s(
        scales * model.rollout(model.counts(plan.rollout_tp)[None]), model.train_s(plan.train)
    )
    return float(scales[np.argmin(np.abs(steps_s - simulated_s))])
