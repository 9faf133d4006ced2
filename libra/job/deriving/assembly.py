"""Builds a job's frozen configs from a spec that has its sizes and its placement."""

from dataclasses import replace

from libra.config.executor.block import ExecutorConfig
from libra.config.reading.origin import Origin
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import origin_at
from libra.core.asynchrony import AHEAD
from libra.core.errors import UserError
from libra.job.deriving.asynchrony import check_starts_ahead, check_work_ahead
from libra.job.deriving.engines import derive_api_server, derive_kv_cache
from libra.job.deriving.episodes import derive_episodes
from libra.job.deriving.executor_block import executor_of, with_derived_settings
from libra.job.deriving.memory import derive_memory, derive_trainer_costs
from libra.job.deriving.mix import derive_mix_episodes
from libra.job.deriving.policies import choose_policies, derive_planner
from libra.job.deriving.trainer import derive_training_costs, runs_as_libra
from libra.job.loading.aliases import SYNC_MODE
from libra.job.policies.start_ahead import check_admission
from libra.job.resolved import Resolved
from libra.job.spec.spec import Spec


def assemble(spec: Spec) -> Resolved:
    """Return the job with its policies. The spec is not changed. Raises UserError if the job is invalid."""
    spec = spec.copy()
    experiment, executor = configs_of(spec)
    policies = choose_policies(experiment, spec)
    admission = policies["admission"]
    check_admission(experiment, admission.entry, spec.document)
    check_work_ahead(experiment, policies["training"].config, spec.document)
    if not spec.document.stored:
        check_starts_ahead(experiment, admission.entry, admission.config, spec.document)
    private = {**spec.private, "executor": executor} if spec.runs else spec.private
    return Resolved(experiment, policies, private, spec.document, spec, executor)


def configs_of(spec: Spec) -> tuple[ExperimentConfig, ExecutorConfig]:
    """Set the defaults that follow from the sizes and the placement, and build both configs. May raise UserError."""
    executor, is_stored = executor_of(spec), spec.document.stored
    if runs_as_libra(spec):
        derive_training_costs(spec, executor)
    # A stored config replays unchanged, unless the executor is about to run it.
    if runs_as_libra(spec) and (spec.runs or not is_stored):
        derive_kv_cache(spec, executor)
        derive_api_server(spec, executor)
        derive_episodes(spec, executor)
        if spec.mix:
            derive_mix_episodes(spec, spec.mix, executor)
    if spec.experiment.trainer.implementation == "libra":
        if not is_stored:
            derive_memory(spec, executor)
        derive_trainer_costs(spec)
    derive_planner(spec)
    experiment = spec.experiment.built(spec.document, ())
    if experiment.cost.sync.mode == "none":
        experiment = _without_syncs(experiment, spec)
    if spec.runs:
        experiment = _with_plans_as_applied(experiment, spec)
    return experiment, with_derived_settings(executor_of(spec), experiment, spec)


def _without_syncs(experiment: ExperimentConfig, spec: Spec) -> ExperimentConfig:
    """Relax the sync interval and staleness limits so that they never apply in a run without weight sync.

    Engines keep their initial weights, so no step may wait for newer weights.
    """
    if experiment.colocate:
        raise UserError(
            "none, but colocated replicas discard their weights at every step; set direct or disk",
            place=origin_at(spec.document, SYNC_MODE),
            key="executor.weight_sync.mode",
        )
    limits = {"sync_interval": experiment.total_steps + 1, "max_head_offpolicyness": experiment.total_steps}
    if experiment.max_batches_ahead is not None:
        limits[AHEAD] = experiment.total_steps
    for key, value in limits.items():
        spec.credit(key, value, Origin("executor.weight_sync.mode none"))
    return replace(experiment, **limits)


def _with_plans_as_applied(experiment: ExperimentConfig, spec: Spec) -> ExperimentConfig:
    """Turn off runtime reconfiguration if a real run may change neither its trainer nor its engines.

    The planner's plans are then only logged, and the saved config reflects what the run did.
    """
    planner = experiment.global_resource_planner
    may_change = planner.runtime_reconfigure_training or planner.runtime_manage_rollout_processes
    if may_change or not (planner.enabled and planner.runtime_dynamic_reconfiguration_enabled):
        return experiment
    key = "global_resource_planner.runtime_dynamic_reconfiguration_enabled"
    spec.credit(key, False, Origin("runtime_manage_rollout_processes false"))
    planner = replace(planner, runtime_dynamic_reconfiguration_enabled=False)
    return replace(experiment, global_resource_planner=planner)
