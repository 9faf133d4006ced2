"""Builds the `executor` block, with the values that it shares with the rest of the job."""

from dataclasses import asdict, fields, replace
from typing import Final

from libra.config.executor.block import ExecutorConfig
from libra.config.executor.trainer import TrainerConfig
from libra.config.schema import ExperimentConfig
from libra.cost.hardware import GIB
from libra.cost.training.keys import TrainerKeys
from libra.job.spec.spec import Spec

_COMPILE_S: Final = 300.0
_LOAD_S_PER_GIB: Final = 20.0
"""The startup seconds allowed per GiB of weights. This and `_COMPILE_S` are assumptions that give a 32B model
half an hour.
"""


def executor_of(spec: Spec) -> ExecutorConfig:
    """Return the `executor` block, before the trainer's layout is copied in. May raise UserError."""
    block, shared = spec.executor.copy(), spec.experiment
    if shared.trainer.dtype is not None:
        block.trainer.dtype = shared.trainer.dtype
    if shared.trainer.mini_batches is not None:
        block.trainer.grpo.mini_batches = shared.trainer.mini_batches
    if shared.cost.sync.mode not in (None, "host"):
        block.weight_sync.mode = shared.cost.sync.mode
    if lacks_sync_waiver(spec):  # Only a real run needs the waiver, so `libra.job.runnable` checks for it.
        block.weight_sync.required = False
    return block.built(spec.document, ("executor",))


def lacks_sync_waiver(spec: Spec) -> bool:
    """Return whether the job turns weight sync off without confirming that with `required: false`."""
    return spec.experiment.cost.sync.mode == "none" and spec.executor.weight_sync.required is None


def with_derived_settings(config: ExecutorConfig, experiment: ExperimentConfig, spec: Spec) -> ExecutorConfig:
    """Return the executor config with shared `trainer` settings and derived defaults filled in."""
    trainer = with_shared_settings(config.trainer, experiment)
    if spec.executor.trainer.max_seq_length_tokens is None:
        trainer = replace(trainer, max_seq_length_tokens=experiment.heterogeneous_rollout.max_model_len)
    engines = config.engines
    if spec.executor.engines.startup_timeout_s is None:
        engines = replace(
            engines, startup_timeout_s=_startup_timeout_s(experiment, engines.startup_timeout_s)
        )
    return replace(config, trainer=trainer, engines=engines)


def with_shared_settings(own: TrainerConfig, experiment: ExperimentConfig) -> TrainerConfig:
    """Return the executor's trainer config with the experiment's top-level `trainer` settings copied in.

    Unspecified values are chosen later, by `executor.startup.trainer`.
    """
    shared = experiment.trainer
    switches = asdict(shared.optimizer)
    if not shared.optimizer.optimizer_cpu_offload:
        switches["optimizer_offload_fraction"] = 0.0
    values = {each.name: getattr(shared, each.name) for each in fields(TrainerKeys)}
    values |= {name: values[name] or 1 for name in ("train_tp_size", "train_pp_size", "train_ep_size")}
    values["recompute"] = "full" if shared.recompute == "auto" else shared.recompute
    values["train_etp_size"] = shared.expert_tensor_parallel_size
    return replace(own, **values, optimizer=replace(own.optimizer, **switches))


def _startup_timeout_s(experiment: ExperimentConfig, least_s: float) -> float:
    """Return the startup timeout: `least_s` plus allowances for GPU compilation and for the model's size.

    The size allowance covers reading the weights and pinning optimizer state in host memory.
    """
    compile_s = 0.0 if experiment.hardware_config == "CPU" else _COMPILE_S
    return least_s + compile_s + _LOAD_S_PER_GIB * int(experiment.model.weight_bytes / GIB)
