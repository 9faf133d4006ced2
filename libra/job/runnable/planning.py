"""Checks that a real run can apply the resource plans and GPU lending that its config requests."""

from typing import Final

from libra.config.launchers import abilities_of
from libra.config.unchecked import origin_at
from libra.core.error_parts import Key
from libra.core.errors import UserError, changed
from libra.cost.training.layout import TrainLayout
from libra.job.planning import problem_of
from libra.job.resolved import Resolved
from libra.planner.infeasible import require_plan
from libra.planner.plan import Plan
from libra.planner.problem import TrainerAbilities
from libra.planner.train_options import train_layouts

_TRAIN_GPUS: Final = ("force_train_gpus", "runtime_training_pool_target_gpus", "fixed_train_gpus")


def forced_plan(resolved: Resolved, current: Plan) -> Plan | None:
    """Return the resource plan that the planner's `force_*` settings dictate, or None if there is none.

    The settings must fix the sizes of both the trainer and the rollout replicas. If several trainer layouts
    qualify, the first is used. Call `check_plan_exists` first.
    """
    planner = resolved.experiment.global_resource_planner
    if not (
        planner.enabled and planner.runtime_dynamic_reconfiguration_enabled and planner.force_rollout_tp_list
    ):
        return None
    train: TrainLayout | None = current.train
    if planner.plans_other_trainers(resolved.experiment.train_gpus):
        num_gpus = planner.constraints().train_gpus
        if num_gpus != current.train_gpus:
            train = next(train_layouts(problem_of(resolved), num_gpus), None)
    if train is None:
        return None
    plan = Plan(train, tuple(sorted(planner.force_rollout_tp_list, reverse=True)))
    return None if planner.forbidden_by(current, plan) else plan


def check_plan_exists(resolved: Resolved, layout: tuple[int, ...]) -> None:
    """Raise UserError if the planner is enabled but has no feasible plan for this initial trainer layout.

    If a forced trainer size is the cause, the error names that setting and how to fix it.
    """
    abilities = abilities_of_trainer(resolved, layout)
    experiment = resolved.experiment
    planner = experiment.global_resource_planner
    if not planner.enabled:
        return
    try:
        require_plan(problem_of(resolved, abilities))
    except UserError as error:
        forced = Key("global_resource_planner.force_train_gpus")
        if forced not in error.parts:
            raise
        name = next(name for name in _TRAIN_GPUS if getattr(planner, name))
        hint = "the trainer has whole replicas of TP x PP x CP GPUs, beside the engines"
        if abilities.layout:
            hint = (
                "the trainer keeps its size without runtime_reconfigure_training (GRP_RECONFIGURE_TRAINING=1)"
            )
        given = Key(f"global_resource_planner.{name}")
        named = changed(error, lambda part: given if part == forced else part)
        raise UserError((named, f": {hint}"), place=origin_at(resolved.document, given.path)) from None


def abilities_of_trainer(resolved: Resolved, layout: tuple[int, ...]) -> TrainerAbilities:
    """Return the constraints that a real trainer with this initial layout places on the planner.

    The layout is fixed unless the config lets plans change the trainer.
    """
    experiment = resolved.experiment
    is_open = experiment.global_resource_planner.plans_other_trainers(experiment.train_gpus)
    return TrainerAbilities(layout=() if is_open else layout)


def check_engines_can_change(resolved: Resolved) -> None:
    """Raise UserError if the planner may reconfigure externally started engines or lend their GPUs.

    A planner that only records its plans is allowed.
    """
    planner = resolved.experiment.global_resource_planner
    if abilities_of(resolved.executor.launcher).starts_engines:
        return
    if planner.elastic_hybrid_planning_enabled:
        raise UserError(
            "the GPUs of externally started engines cannot be lent; use executor.launcher: local or slurm",
            key="global_resource_planner.elastic_hybrid_planning_enabled",
        )
    if planner.enabled and planner.runtime_dynamic_reconfiguration_enabled:
        raise UserError(
            "externally started engines cannot be changed by a plan; use executor.launcher: local, or only "
            "record plans (runtime_dynamic_reconfiguration_enabled: false)",
            key="global_resource_planner.enabled",
        )


def check_gpus_to_lend(resolved: Resolved) -> None:
    """Raise UserError if the GPUs reserved for rollout (`elastic_hybrid_min_rollout_gpus`) leave none to train."""
    experiment = resolved.experiment
    planner = experiment.global_resource_planner
    key = "global_resource_planner.elastic_hybrid_min_rollout_gpus"
    least = planner.elastic_hybrid_min_rollout_gpus
    if planner.elastic_hybrid_planning_enabled and least >= experiment.cluster.num_gpus:
        raise UserError(
            f"{least} leaves none of the cluster's {experiment.cluster.num_gpus} GPUs to train; set less than the "
            f"{sum(experiment.heterogeneous_rollout.tp_list())} that serve",
            place=origin_at(resolved.document, key),
            key=key,
        )
