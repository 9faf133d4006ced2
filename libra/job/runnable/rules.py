"""The validation rules that decide whether the real executor can run a job.

The executor rejects a job at the first violation. A simulation continues and lists all violations in its
result. The planner and the config search never recommend a setup with an avoidable violation.

The executor alone checks what needs its machine or code: model files, task data and combinations of task
settings, vLLM's version and command line, and node memory.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from libra.config.launchers import abilities_of
from libra.core.error_parts import Place
from libra.core.errors import UserError, changed
from libra.cost.hardware import Model, find_model
from libra.job.deriving.algorithm import SECTION
from libra.job.deriving.executor_block import lacks_sync_waiver
from libra.job.loading.aliases import SYNC_MODE
from libra.job.loading.profiles import PROFILE
from libra.job.resolved import Resolved
from libra.job.runnable import data_parallel, engines, fp8, planning, sampling, speculation, tasks, trainer
from libra.job.runnable.data_parallel import dp_obstacle
from libra.job.runnable.simulated import check_real_profile, check_real_values
from libra.job.runnable.vllm import Device, Installed, check_block_size, vllm_on_paper
from libra.usercode.loading import located

Rule: TypeAlias = Callable[[], object]
"""A check that raises UserError if the job is invalid."""

_REJECTION_PREFIX: Final = "the executor would refuse this"
_NO_MODEL: Final = "no model to train"
_FORESIGHT: Final = "foresight"
"""The capability to see the future. Policies that need it are oracle baselines, so it is not a config error."""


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


def obstacles(resolved: Resolved, given: Collection[str] = ()) -> list[UserError]:
    """Return all errors that would stop the real executor from running this job.

    The checks use the simulated model and assume no particular vLLM version.

    Args:
        given: Simulator-only policy inputs to allow anyway, such as knowledge of the future.
    """
    return _collect_errors([*_input_rules(resolved), *_offline_rules(resolved, given)])


def setup_obstacles(resolved: Resolved, given: Collection[str] = ()) -> list[UserError]:
    """Return the config errors that would stop a real run, ignoring a missing model, tasks or trainer."""
    return _collect_errors(_offline_rules(resolved, given))


def engine_obstacles(resolved: Resolved) -> list[UserError]:
    """Return the config errors that would stop vLLM from starting under any RL framework."""
    model = find_model(resolved.experiment.model_arch_config)
    rollout = resolved.experiment.heterogeneous_rollout
    rules: list[Rule] = [
        partial(engines.check_engine_tp, rollout.tp_list(), fp8.as_served(model, resolved.experiment))
    ]
    if rollout.engine.speculation.draft_model:
        draft = rollout.engine.speculation
        rules.append(
            partial(speculation.check_draft_model, draft, model, rollout.max_model_len, on_paper=True)
        )
    if vllm_on_paper(resolved).device is Device.CUDA:
        rules.append(partial(engines.check_cache_room, resolved, model))
    return _collect_errors(rules)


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
        speculation.check_draft_model, rollout.engine.speculation, model, rollout.max_model_len, on_paper=True
    )
    executor = resolved.executor
    yield partial(speculation.check_speculation, experiment, executor, installed, executor.sampling.stop)
    yield partial(data_parallel.check_rank_seeds, resolved, installed)
    if experiment.training:
        yield experiment.require_trainer_fits
        yield partial(planning.check_plan_exists, resolved, experiment.train_layout().numbers)
    if installed is not None and installed.device is Device.CUDA:
        yield partial(engines.check_cache_room, resolved, model)


def _input_rules(resolved: Resolved) -> Iterator[Rule]:
    yield partial(tasks.check_tasks, resolved)
    yield partial(tasks.check_has_trainer, resolved)


def _settings_rules(resolved: Resolved, given: Collection[str] = ()) -> Iterator[Rule]:
    executor = resolved.executor
    advantage = located(
        executor.trainer.grpo.advantage, resolved.document.folder_of((*SECTION.split("."), "advantage"))
    )
    yield partial(resolved.check_policies, given)
    yield partial(_check_sync_waiver, resolved)
    yield partial(tasks.check_evaluation, resolved)
    yield partial(sampling.check_sampling, executor.sampling, executor.engines, executor.trainer.grpo)
    yield partial(engines.check_nodes, resolved)
    yield partial(engines.check_launcher, resolved)
    yield partial(data_parallel.check_data_parallel, resolved)
    yield partial(planning.check_engines_can_change, resolved)
    yield partial(planning.check_gpus_to_lend, resolved)
    yield partial(trainer.check_seed, resolved)
    yield partial(trainer.check_longest_trajectory, resolved)
    if resolved.experiment.training:
        grpo = replace(executor.trainer.grpo, advantage=advantage)
        yield partial(trainer.check_group_size, grpo, resolved.experiment.n_samples)


def _model_and_engine_rules(resolved: Resolved, model: Model, installed: Installed | None) -> Iterator[Rule]:
    experiment, executor = resolved.experiment, resolved.executor
    rollout = experiment.heterogeneous_rollout
    yield partial(engines.check_engine_tp, rollout.tp_list(), fp8.as_served(model, experiment))
    yield partial(trainer.check_routing_replay, executor.trainer, model)
    yield partial(fp8.check_fp8, experiment, executor, installed)
    yield partial(fp8.check_widths, experiment, installed, model)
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

    A job with a model path is meant for the executor, so it gets all of the executor's checks. A job that
    only simulates Libra's trainer gets the same checks, except those for tasks and training GPUs. Any other
    job may describe another RL framework, so only its vLLM settings are checked.
    """
    if resolved.executor.model_path:
        return obstacles(resolved, [_FORESIGHT])
    if resolved.experiment.trainer.implementation == "libra":
        return setup_obstacles(resolved, [_FORESIGHT])
    return engine_obstacles(resolved)


def refusal_warnings(errors: list[UserError]) -> list[str]:
    """Format each error as a warning that the executor would reject the job.

    The warnings are saved with the run. They omit file locations, so that identical jobs save identical text.
    """
    return [
        f"{_REJECTION_PREFIX}: {changed(each, lambda part: '' if isinstance(part, Place) else part)}"
        for each in errors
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
