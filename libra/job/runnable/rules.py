"""The validation rules that decide whether the real executor can run a job.

The executor rejects a job at the first violation. A simulation continues and lists all violations in its result.
The planner and the config search never recommend a config with an avoidable violation.

The executor alone checks what needs its machine or code: model files, task data and combinations of task
settings, vLLM's version and command line, and node memory.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from libra.config.launchers import abilities_of
from libra.config.tasks.coding import R2EGymConfig, folders_of
from libra.config.unchecked import origin_at
from libra.core.errors import Key, Location, UserError, changed
from libra.core.findings import Finding
from libra.cost.hardware import Model, find_model
from libra.cost.training.layout import TrainLayout
from libra.job.deriving.executor_block import lacks_sync_waiver
from libra.job.deriving.trainer import SECTION
from libra.job.loading.aliases import SYNC_MODE
from libra.job.loading.profiles import PROFILE
from libra.job.planning import problem_of
from libra.job.policies.requirements import lacks_evaluation_room
from libra.job.resolved import Resolved
from libra.job.runnable import engines, fast_rollouts, trainer
from libra.job.runnable.engines import dp_obstacle
from libra.job.runnable.vllm import Device, Installed, check_block_size, vllm_on_paper
from libra.job.spec import Spec
from libra.planner.infeasible import require_plan
from libra.planner.problem import Plan, TrainerAbilities
from libra.planner.train_options import train_layouts
from libra.usercode.loading import located
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.mix import in_source

Rule: TypeAlias = Callable[[], object]
"""A check that raises UserError if the job is invalid."""

_REJECTION_PREFIX: Final = "the executor would refuse this"
_NO_MODEL: Final = "no model to train"
_FORESIGHT: Final = "foresight"
"""The capability to see the future. Policies that need it are oracle baselines, so it is not a config error."""

_TRAIN_GPUS: Final = ("force_train_gpus", "runtime_training_pool_target_gpus", "fixed_train_gpus")


def require_settings(resolved: Resolved) -> None:
    """Run the config checks that need neither the model nor vLLM, raising UserError at the first failure."""
    for rule in (*_input_rules(resolved), *_settings_rules(resolved)):
        rule()


def require_model_and_engines(resolved: Resolved, model: Model, installed: Installed | None) -> None:
    """Run the config checks that depend on the model or vLLM, raising UserError at the first failure.

    Args:
        installed: None for externally started engines.
    """
    for rule in _model_and_engine_rules(resolved, model, installed):
        rule()


def setup_obstacles(resolved: Resolved, given: Collection[str] = ()) -> list[UserError]:
    """Return the config errors that would stop a real run, ignoring a missing model, tasks or trainer.

    The checks use the simulated model and assume no particular vLLM version.

    Args:
        given: Simulator-only policy inputs to allow anyway, such as knowledge of the future.
    """
    return _collect_errors(_offline_rules(resolved, given))


def _vllm_rules(resolved: Resolved) -> Iterator[Rule]:
    """Yield the config checks that vLLM needs to start under any RL framework."""
    experiment = resolved.experiment
    model, rollout = find_model(experiment.model_arch_config), experiment.heterogeneous_rollout
    yield partial(engines.check_engine_tp, rollout.tp_list(), fast_rollouts.as_served(model, experiment))
    if (draft := rollout.engine.speculation).draft_model:
        yield partial(fast_rollouts.check_draft_model, draft, model, rollout.max_model_len, on_paper=True)
    if vllm_on_paper(resolved).device is Device.CUDA:
        yield partial(engines.check_cache_room, resolved, model)


def _collect_errors(rules: Iterable[Rule]) -> list[UserError]:
    errors: list[UserError] = []
    for rule in rules:
        try:
            rule()
        except UserError as error:
            errors.append(UserError(error))  # Copy the error to drop its traceback.
    return errors


def _offline_rules(resolved: Resolved, given: Collection[str]) -> Iterator[Rule]:
    """Yield the config checks that can run without the real model files or an installed vLLM.

    They use the same placeholders as `executor check --plan-only`.
    """
    experiment = resolved.experiment
    model = find_model(experiment.model_arch_config)
    installed = vllm_on_paper(resolved) if abilities_of(resolved.executor.launcher).starts_engines else None
    yield partial(check_real_profile, resolved.spec)
    yield partial(check_real_values, resolved.spec)
    yield from _settings_rules(resolved, given)
    yield partial(trainer.check_trainable, model, fsdp=experiment.trainer.fsdp)
    yield from _model_and_engine_rules(resolved, model, installed)
    # The executor runs these checks later, once it has the actual trainer, files and tasks.
    rollout = experiment.heterogeneous_rollout
    yield partial(
        fast_rollouts.check_draft_model,
        rollout.engine.speculation,
        model,
        rollout.max_model_len,
        on_paper=True,
    )
    executor = resolved.executor
    yield partial(fast_rollouts.check_speculation, experiment, executor, installed, executor.sampling.stop)
    yield partial(engines.check_rank_seeds, resolved, installed)
    if experiment.training:
        yield experiment.require_trainer_fits
        yield partial(check_plan_exists, resolved, experiment.train_layout().numbers)
    if installed is not None and installed.device is Device.CUDA:
        yield partial(engines.check_cache_room, resolved, model)


def _input_rules(resolved: Resolved) -> Iterator[Rule]:
    yield partial(check_tasks, resolved)
    yield partial(_check_has_trainer, resolved)


def _settings_rules(resolved: Resolved, given: Collection[str] = ()) -> Iterator[Rule]:
    executor = resolved.executor
    advantage = located(
        executor.trainer.grpo.advantage, resolved.document.folder_of((*SECTION.split("."), "advantage"))
    )
    yield partial(resolved.check_policies, given)
    yield partial(_check_sync_waiver, resolved)
    yield partial(_check_evaluation, resolved)
    yield partial(trainer.check_sampling, executor.sampling, executor.engines, executor.trainer.grpo)
    yield partial(engines.check_nodes, resolved)
    yield partial(engines.check_launcher, resolved)
    yield partial(engines.check_data_parallel, resolved)
    yield partial(_check_engines_can_change, resolved)
    yield partial(_check_gpus_to_lend, resolved)
    yield partial(trainer.check_seed, resolved)
    yield partial(trainer.check_longest_trajectory, resolved)
    if resolved.experiment.training:
        grpo = replace(executor.trainer.grpo, advantage=advantage)
        yield partial(trainer.check_group_size, grpo, resolved.experiment.n_samples)


def _model_and_engine_rules(resolved: Resolved, model: Model, installed: Installed | None) -> Iterator[Rule]:
    experiment, executor = resolved.experiment, resolved.executor
    rollout = experiment.heterogeneous_rollout
    yield partial(engines.check_engine_tp, rollout.tp_list(), fast_rollouts.as_served(model, experiment))
    yield partial(trainer.check_routing_replay, executor.trainer, model)
    yield partial(fast_rollouts.check_fp8, experiment, executor, installed)
    yield partial(fast_rollouts.check_widths, experiment, installed, model)
    yield partial(trainer.check_backend_settings, executor.trainer, executor.engines, installed)
    if installed is None:
        yield partial(engines.check_endpoints, resolved)
        return
    yield partial(engines.check_extra_sizes, resolved)
    yield partial(check_block_size, rollout.engine, installed.device)
    yield partial(engines.check_recurrent_layers, resolved, model, installed)
    if installed.device is Device.CUDA:
        yield partial(engines.check_weights_fit, resolved, model)


def _check_sync_waiver(resolved: Resolved) -> None:
    if lacks_sync_waiver(resolved.spec):
        raise UserError(
            "none loads no weights; confirm that with executor.weight_sync.required: false, or use disk or direct",
            key="executor.weight_sync.mode",
        )


def faults(resolved: Resolved) -> list[UserError]:
    """Return the config errors that make a simulation misleading, because the job could not really run.

    A job with a model path is meant for the executor, so it gets all of its config checks. A job that
    only simulates Libra's trainer gets the same checks, except those for tasks and training GPUs. Any other
    job may describe another RL framework, so only its vLLM settings are checked.
    """
    if resolved.executor.model_path:
        return _collect_errors([*_input_rules(resolved), *_offline_rules(resolved, [_FORESIGHT])])
    if resolved.experiment.trainer.implementation == "libra":
        return setup_obstacles(resolved, [_FORESIGHT])
    return _collect_errors(_vllm_rules(resolved))


def refusal_warnings(errors: list[UserError]) -> list[Finding]:
    """Format each error as a warning that the executor would reject the job.

    The warnings are saved with the run. They omit file locations, so that identical jobs save identical text.
    """
    placeless = (changed(each, lambda part: "" if isinstance(part, Location) else part) for each in errors)
    return [
        Finding.warning("not_runnable", f"{_REJECTION_PREFIX}: {each}", key=each.key) for each in placeless
    ]


def simulated_only(resolved: Resolved, errors: list[UserError]) -> list[str]:
    """Return short reasons why the job can only be simulated, not trained for real.

    Args:
        errors: The job's config errors, from `faults`.
    """
    cost = resolved.experiment.cost
    reasons = [each.key or "see the warnings" for each in errors if each.key not in (SYNC_MODE, PROFILE)]
    if cost.profile not in (None, "libra"):
        reasons.append(f"the profile {cost.profile}")
    elif cost.sync.mode == "host" and resolved.experiment.training:
        reasons.append("host sync")
    if max(resolved.experiment.heterogeneous_rollout.tp_list()) > resolved.experiment.cluster.gpus_per_node:
        reasons.append("engines over several nodes")
    if resolved.experiment.heterogeneous_rollout.attention_dp and (found := dp_obstacle(resolved)):
        reasons = [*(each for each in reasons if each != found.key), f"{found.key} with dp"]
    if resolved.asks_for(_FORESIGHT):
        reasons.append("a policy that knows the future")
    if not resolved.executor.model_path:
        reasons.append(_NO_MODEL)
    return list(dict.fromkeys(reasons))


def check_real_profile(spec: Spec) -> None:
    """Raise UserError if `cost.profile` models a framework other than Libra."""
    if (name := spec.experiment.cost.profile) not in (None, "libra"):
        raise spec.error(PROFILE, f"{name} is simulated only; leave it out")


def check_real_values(spec: Spec) -> None:
    """Raise UserError if the weight sync mode or the trainer's implementation exists only in the simulator."""
    if spec.experiment.cost.sync.mode == "host":
        raise spec.error(SYNC_MODE, "host is simulated only; set disk or direct")
    if spec.experiment.trainer.implementation == "generic":
        raise spec.error("trainer.implementation", "generic is simulated only; set libra")


def check_tasks(resolved: Resolved) -> None:
    """Raise UserError if the job has no tasks to train on.

    With `executor.playback`, which replays a simulated workload, the job needs trajectory lengths instead.
    """
    for name, job in resolved.sources().items():
        with in_source(name):
            _check_task(job)


def _check_task(resolved: Resolved) -> None:
    workload = resolved.experiment.workload
    if not resolved.executor.playback and not isinstance(workload, EnvironmentWorkload):
        raise UserError(
            f"{workload.kind} gives lengths without texts; to train, take kind: environment, or set "
            "executor.playback: true to play these lengths",
            key="workload.kind",
        )
    if (
        resolved.executor.playback
        and isinstance(workload, EnvironmentWorkload)
        and workload.simulated is None
    ):
        raise UserError(
            "there are no lengths to play; name them in workload.simulated", key="executor.playback"
        )


def require_new_run(resolved: Resolved) -> None:
    """Run the config checks from which a resumed run is exempt, raising UserError at the first failure."""
    for name, job in resolved.sources().items():
        with in_source(name):
            _check_has_data(job.spec)
            _check_tests_stay_hidden(job.spec)


def _check_has_data(spec: Spec) -> None:
    if spec.needs_data:
        raise spec.error(
            "workload.environment.data_path",
            "is required; name the data set, or set workload.environment.num_tasks to train on generated tasks",
        )


def _check_tests_stay_hidden(spec: Spec) -> None:
    """The agent's code runs beside the hidden tests, and could copy them into a folder that all containers share."""
    if isinstance(task := spec.task, R2EGymConfig) and task.stop_reward:
        for folder in (each for each in folders_of(task.container) if each.mode == "rw"):
            raise spec.error(
                "workload.environment.stop_reward",
                f"{task.stop_reward:g} lets an agent read the hidden tests through the writable folder "
                f"{folder.host}; leave it out, or remove :rw in container.folders",
            )


def _check_has_trainer(resolved: Resolved) -> None:
    if not resolved.experiment.training:
        raise UserError(
            "0; a real run trains, so give the trainer at least one GPU (or CPU process)", key="train_gpus"
        )


def _check_evaluation(resolved: Resolved) -> None:
    """Raise UserError if evaluation has no tasks, or sandbox prewarming reserves no environments for it."""
    experiment, evaluation = resolved.experiment, resolved.executor.evaluation
    if experiment.start_ahead.enabled and lacks_evaluation_room(experiment, evaluation):
        raise UserError(
            "is 0, but evaluations between train steps open environments too; set it to the number that they "
            "may have",
            place=origin_at(resolved.document, "start_ahead.enabled"),
            key="start_ahead.evaluation_environments",
        )
    if resolved.executor.playback and evaluation.is_on:
        raise UserError(
            "executor.playback has no tasks to evaluate; set its enabled: false", key="executor.evaluation"
        )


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


def _check_engines_can_change(resolved: Resolved) -> None:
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


def _check_gpus_to_lend(resolved: Resolved) -> None:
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
