"""Conversion of experiments to planning problems, and of plans to settings or `sim evaluate` requests."""

import json
from collections.abc import Sequence
from dataclasses import fields, replace
from functools import partial
from typing import Any, Final

from libra.config.reading.tree import Origin, Tree
from libra.config.schema import ExperimentConfig
from libra.core.layouts import instances_of
from libra.core.ports import Solve
from libra.cost.training.layout_search import TrainerLayoutConfig
from libra.job.choices import EVERY_KIND, PLANNED, RESUMED_PLAN
from libra.job.problem import planning_problem
from libra.job.resolved import Resolved
from libra.job.workload import kept_share, opened_workload, trained_share, with_mean_skipping
from libra.planner.answer import answer, with_train_scale
from libra.planner.evaluation import NUM_STEPS, Evaluation, Evaluator, solve_and_simulate
from libra.planner.history import MAX_HISTORY, TrajectorySizes, sizes_of
from libra.planner.problem import Plan, Problem, TrainerAbilities
from libra.planner.step_model import trajectory_s
from libra.workloads.mix import MixedSource, MixWorkload

PLANNED_BEFORE: Final = Origin("the split of the resumed run")
"""The origin of settings that a resumed run keeps from its initial plan. Those of a new plan have `PLANNED`."""

_NUM_SAMPLED: Final = 1024


def problem_of(resolved: Resolved, abilities: TrainerAbilities | None = None, num_gpus: int = 0) -> Problem:
    """Build the resource planner's input for an experiment.

    Trainer settings that an earlier plan chose are reset, so that the next plan may change them.

    Args:
        abilities: What the trainer supports, or None for the simulated trainer.
        num_gpus: Overrides the cluster size, unless 0.
    """
    experiment, router = resolved.experiment, resolved.policies["routing"].config
    problem = planning_problem(experiment, router, abilities, num_gpus)
    problem = replace(problem, least_trajectory_s=least_trajectory_s(resolved, problem))
    trainer = TrainerLayoutConfig(**_user_trainer_settings(resolved))
    return replace(problem, trainer=trainer, kept_share=kept_share(resolved))


def solver_of(
    resolved: Resolved, abilities: TrainerAbilities | None = None, evaluate: Evaluator | None = None
) -> Solve | None:
    """Return the function that computes resource plans during a run, or None if the planner is disabled.

    Args:
        abilities: What the trainer supports, or None for the simulated trainer.
        evaluate: Simulates candidate plans. Without it, a run applies only gains beyond the model's error.
    """
    experiment = resolved.experiment
    if not experiment.global_resource_planner.enabled:
        return None
    if abilities is None and not experiment.global_resource_planner.plans_other_trainers(
        experiment.train_gpus
    ):
        abilities = TrainerAbilities(layout=experiment.train_layout().numbers)
    return partial(answer, problem_of(resolved, abilities), evaluation=_evaluation(experiment, evaluate))


def with_initial_plan(resolved: Resolved, evaluate: Evaluator | None = None) -> Resolved:
    """Return the experiment with the planner's best trainer/rollout GPU split applied.

    This requires an enabled planner and `initial_allocation_strategy: grp`. Otherwise the experiment is
    unchanged. The strategy becomes `configured`, so that the split is chosen only once. The new settings'
    source is recorded as `planned`.

    Args:
        evaluate: Simulates candidate plans, if the experiment has a budget for that.

    Raises:
        UserError: If planning fails.
    """
    planner = resolved.experiment.global_resource_planner
    if not (planner.enabled and planner.initial_allocation_strategy == "grp"):
        return resolved
    evaluation, problem = _evaluation(resolved.experiment, evaluate), problem_of(with_mean_skipping(resolved))
    evaluation = evaluation and with_train_scale(evaluation, trained_share(resolved))
    found, simulated = solve_and_simulate(problem, workload_sizes(resolved), None, evaluation)
    plan = found.plan if simulated is None else simulated.choice(planner.evaluate_min_gain_ratio)
    section = "global_resource_planner"
    settings = plan_settings(plan) | {
        f"{section}.initial_allocation_strategy": "configured",
        f"{section}.fixed_train_gpus": 0,  # Ignored under `grp`, but it would apply under `configured`.
    }
    return resolved.vary(_without_user_trainer_keys(settings, resolved), PLANNED, keeps=EVERY_KIND)


def _without_user_trainer_keys(settings: dict[str, Any], resolved: Resolved) -> dict[str, Any]:
    """Return a plan's config overrides without the trainer keys that the user set.

    The plan has the same values for these keys, and overwriting them would lose their recorded file and line.
    """
    own = {f"trainer.{name}" for name in _user_trainer_settings(resolved)}
    return {key: value for key, value in settings.items() if key not in own}


def _user_trainer_settings(resolved: Resolved) -> dict[str, Any]:
    """Return the `trainer` settings that differ from their defaults, except those that a plan chose."""
    trainer, unset = resolved.experiment.trainer, TrainerLayoutConfig()
    return {
        field.name: getattr(trainer, field.name)
        for field in fields(trainer)
        if getattr(trainer, field.name) != getattr(unset, field.name)
        and resolved.document.origin(("trainer", field.name)) not in (PLANNED, PLANNED_BEFORE, RESUMED_PLAN)
    }


def _evaluation(experiment: ExperimentConfig, evaluate: Evaluator | None) -> Evaluation | None:
    planner = experiment.global_resource_planner
    if evaluate is None:
        return None
    return Evaluation(evaluate, planner.evaluate_turns, planner.evaluate_min_gain_ratio)


def configured_plan(experiment: ExperimentConfig) -> Plan | None:
    """Return the experiment's configured trainer/rollout GPU split, or None if it does not train.

    Raises:
        UserError: If the layout is invalid.
    """
    if not experiment.training:
        return None
    tp_list = sorted(experiment.heterogeneous_rollout.tp_list(), reverse=True)
    return Plan(experiment.train_layout(), tuple(tp_list), experiment.heterogeneous_rollout.attention_dp)


def plan_settings(plan: Plan) -> dict[str, Any]:
    """Return the config overrides, by dotted key path, that apply a plan's GPU split to an experiment."""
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
    """Return the length statistics of up to `most` trajectories from the start of the workload.

    Raises:
        UserError: If the workload cannot be read.
    """
    return sizes_of(opened_workload(resolved), most)


SCHEMA_VERSION: Final = 1


def request_of(
    experiment: Tree,
    plans: Sequence[Plan],
    sizes: TrajectorySizes,
    num_steps: int = NUM_STEPS,
    train_scale: float = 1.0,
) -> str:
    """Build the JSON request that asks `sim evaluate` to simulate candidate plans for an experiment."""
    history = {field.name: getattr(sizes, field.name).tolist() for field in fields(TrajectorySizes)}
    # Startup and reward times matter separately only if `workload.slots` limits concurrency.
    if not experiment["workload"].get("slots"):
        del history["start_s"], history["reward_s"]
    del history["sequence_tokens"]
    if history["trained_tokens"] == history["context_tokens"]:
        del history["trained_tokens"]
    content = {
        "schema_version": SCHEMA_VERSION,
        "experiment": experiment,
        "history": history,
        "plans": [{"train_layout": plan.train.numbers, "rollout_tp": plan.rollout_tp} for plan in plans],
        "num_steps": num_steps,
        "stored": True,
        "train_scale": train_scale,
    }
    return json.dumps(content, allow_nan=False)


def least_trajectory_s(job: Resolved, problem: Problem) -> float:
    """Return a lower bound on the job's seconds per trajectory from its data sources' concurrency limits, or 0."""
    mix = job.experiment.workload
    if not isinstance(mix, MixWorkload):
        return 0.0
    if not (mix.slots or any(each.max_in_flight or each.workload.slots for each in mix.sources.values())):
        return 0.0
    if any(getattr(each.workload, "simulated", each) is None for each in mix.sources.values()):
        return 0.0
    opened = opened_workload(job)
    assert isinstance(opened, MixedSource)
    token_s = min(each.decode_fixed_s(1) for each in problem.replicas)
    own_s, shared_s = [0.0], 0.0
    for name, fraction in mix.fractions.items():
        source, sizes = mix.sources[name], sizes_of(opened.parts[name], _NUM_SAMPLED)
        slots_s = fraction * trajectory_s(replace(problem, slots=source.workload.slots or mix.slots), sizes)
        if source.workload.slots:
            own_s.append(slots_s)
        else:
            shared_s += slots_s
        if source.max_in_flight:
            duration_s = float((sizes.waits_s + token_s * sizes.output_tokens).mean())
            own_s.append(fraction * duration_s / source.max_in_flight)
    return max(*own_s, shared_s)
