"""Converts an experiment to a planning problem, and a plan to settings or to a `sim evaluate` request."""

import json
from collections.abc import Sequence
from dataclasses import fields, replace
from functools import partial
from typing import Any, Final

from libra.config._reading.origin import Origin
from libra.config._workload import kept_share, opened_workload, with_mean_skipping
from libra.config._workload import (
    preset_for_episodes as preset_for_episodes,  # released under this module
)
from libra.config.document import Tree, apply_overrides
from libra.config.job._origins import PLANNED as PLANNED
from libra.config.job._origins import RESUMED_PLAN
from libra.config.problem import planning_problem
from libra.config.resolve import Resolved, resolve
from libra.config.schema import ExperimentConfig
from libra.core._layouts import instances_of
from libra.core.ports import Solve
from libra.cost.training.layout_search import TrainerLayoutConfig
from libra.planner._correction import with_correction
from libra.planner.answer import answer
from libra.planner.evaluation import NUM_STEPS, Evaluation, Evaluator, solve_and_simulate
from libra.planner.history import MAX_HISTORY, TrajectorySizes, sizes_of
from libra.planner.plan import Plan
from libra.planner.problem import Problem, TrainerAbilities

PLANNED_BEFORE: Final = Origin("the split of the resumed run")
"""Origin of settings that a plan made when the run began. Those of any other plan have `PLANNED`."""


def problem_of(resolved: Resolved, abilities: TrainerAbilities | None = None, num_gpus: int = 0) -> Problem:
    """See `planning_problem`. What a plan has set for the trainer, the next one may change."""
    experiment, router = resolved.experiment, resolved.policies["routing"].config
    problem = planning_problem(experiment, router, abilities, num_gpus)
    return replace(problem, trainer=_own_trainer(resolved), kept_share=kept_share(resolved))


def solver_of(
    resolved: Resolved, abilities: TrainerAbilities | None = None, evaluate: Evaluator | None = None
) -> Solve | None:
    """What answers the `SolvePlan` of a run of this experiment; None where it does not plan. See `problem_of`.

    evaluate: simulates plans, where the experiment has a budget for it; None where this world cannot.
    """
    experiment = resolved.experiment
    if not experiment.global_resource_planner.enabled:
        return None
    if abilities is None and experiment.global_resource_planner.runtime_reconfigure_training is False:
        abilities = TrainerAbilities(layout=experiment.train_layout().numbers)
    return partial(answer, problem_of(resolved, abilities), evaluation=_evaluation(experiment, evaluate))


def with_initial_plan(resolved: Resolved, evaluate: Evaluator | None = None) -> Resolved:
    """The experiment with the split that the planner finds best for its workload, where it shall decide that
    (`initial_allocation_strategy: grp`); otherwise the same.

    What it sets has the origin `planned`. The strategy is `configured` then: it is decided once. evaluate: see
    `solver_of`. Raises UserError.
    """
    planner = resolved.experiment.global_resource_planner
    if not (planner.enabled and planner.initial_allocation_strategy == "grp"):
        return resolved
    evaluation, problem = _evaluation(resolved.experiment, evaluate), problem_of(resolved)
    if (skipping := with_mean_skipping(resolved)) is not resolved:
        whole, problem = problem, problem_of(skipping)
        evaluation = evaluation and with_correction(evaluation, whole, problem)
    found, simulated = solve_and_simulate(problem, workload_sizes(resolved), None, evaluation)
    plan = found.plan if simulated is None else simulated.choice(planner.evaluate_min_gain_ratio)
    section = "global_resource_planner"
    settings = plan_settings(plan) | {
        f"{section}.initial_allocation_strategy": "configured",
        f"{section}.fixed_train_gpus": 0,  # it does not count under `grp`, and would from now on
    }
    document = resolved.document.copy()
    apply_overrides(document, _without_own_trainer(settings, resolved), PLANNED)
    blocks: dict[str, type[Any]] = {name: type(block) for name, block in resolved.private.items()}
    return resolve(document, blocks)


def _without_own_trainer(settings: dict[str, Any], resolved: Resolved) -> dict[str, Any]:
    """What the experiment says of the trainer stays as it is, origin included: the plan has kept to it."""
    own = {f"trainer.{field.name}" for field in fields(TrainerLayoutConfig) if _is_own(field.name, resolved)}
    return {key: value for key, value in settings.items() if key not in own}


def _own_trainer(resolved: Resolved) -> TrainerLayoutConfig:
    """The section `trainer` as the experiment has it. What a plan has set there the next one may change."""
    trainer, unset = resolved.experiment.trainer, TrainerLayoutConfig()
    planned = [field.name for field in fields(trainer) if not _is_own(field.name, resolved)]
    return replace(trainer, **{name: getattr(unset, name) for name in planned})


def _is_own(name: str, resolved: Resolved) -> bool:
    """Whether the experiment itself gives this setting of the trainer, and does not leave it open."""
    trainer = resolved.experiment.trainer
    is_given = getattr(trainer, name) != getattr(TrainerLayoutConfig(), name)
    return is_given and resolved.document.origin(("trainer", name)) not in (
        PLANNED,
        PLANNED_BEFORE,
        RESUMED_PLAN,
    )


def _evaluation(experiment: ExperimentConfig, evaluate: Evaluator | None) -> Evaluation | None:
    planner = experiment.global_resource_planner
    if evaluate is None or not planner.evaluate_turns:
        return None
    return Evaluation(evaluate, planner.evaluate_turns, planner.evaluate_min_gain_ratio)


def configured_plan(experiment: ExperimentConfig) -> Plan | None:
    """The split that the experiment gives; None where nothing is trained. Raises UserError."""
    if not experiment.training:
        return None
    tp_list = sorted(experiment.heterogeneous_rollout.tp_list(), reverse=True)
    return Plan(experiment.train_layout(), tuple(tp_list), experiment.heterogeneous_rollout.attention_dp)


def plan_settings(plan: Plan) -> dict[str, Any]:
    """What an experiment needs to have this split: dotted key paths to values."""
    layout = plan.train
    return {
        "train_gpus": plan.train_gpus,
        "trainer.train_tp_size": layout.tp,
        "trainer.train_pp_size": layout.pp,
        "trainer.train_dp_size": layout.dp,
        "trainer.train_cp_size": layout.cp,
        "trainer.train_ep_size": layout.ep,
        "trainer.micro_batch_tokens": layout.micro_batch_tokens,
        "heterogeneous_rollout.instances": instances_of(plan.rollout_tp, plan.attention_dp),
    }


def workload_sizes(resolved: Resolved, most: int = MAX_HISTORY) -> TrajectorySizes:
    """What the first trajectories of the experiment's own workload are like, at most so many. Raises UserError."""
    return sizes_of(opened_workload(resolved), most)


SCHEMA_VERSION: Final = 1


def request_of(
    experiment: Tree, plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int = NUM_STEPS
) -> str:
    """The arguments of an `Evaluator`, and the experiment that it plays (`Resolved.tree()`), as text."""
    history = {field.name: getattr(sizes, field.name).tolist() for field in fields(TrajectorySizes)}
    if not experiment["workload"].get("slots"):  # Only slots tell the parts of a wait apart.
        del history["start_s"], history["reward_s"]
    content = {
        "schema_version": SCHEMA_VERSION,
        "experiment": experiment,
        "history": history,
        "plans": [{"train_layout": plan.train.numbers, "rollout_tp": plan.rollout_tp} for plan in plans],
        "num_steps": num_steps,
        "stored": True,
    }
    return json.dumps(content, allow_nan=False)
