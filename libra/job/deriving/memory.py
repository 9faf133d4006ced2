"""Defaults for Libra's trainer: choose memory settings automatically, and process a group's prompt only once."""

from typing import Any, Final

from libra.config.executor.block import ExecutorConfig
from libra.config.launchers import abilities_of
from libra.config.schema import ExperimentConfig
from libra.cost.memory_plan import LEAN_CHUNK_TOKENS, EngineMemory
from libra.job.choices import is_chosen
from libra.job.spec.spec import Spec

PLANS_MEMORY: Final = "trainer.plan_memory"
_RECOMPUTE: Final = "trainer.recompute"
_CHUNK: Final = "trainer.logits_chunk_tokens"
_OFFLOAD: Final = "trainer.optimizer.optimizer_cpu_offload"
_ENGINES: Final = "colocated_engines"
MEGATRON_LAUNCH_S: Final = 2.75e-3
"""The minimum time per layer and micro-batch in Megatron. It is fitted to passes of Qwen3-4B in micro-batches
of 1,024 tokens, which took 17.8 s on an H200 (benchmarks/data/h200/at_88f2e5fa/ladder.txt).
"""


def derive_memory(spec: Spec, executor: ExecutorConfig) -> None:
    """Set the unset memory and compute settings of Libra's trainer.

    Raises:
        UserError: If the executor's settings conflict with the cost model's.
    """
    experiment, trainer = spec.experiment, spec.experiment.trainer
    # On CPUs, all ranks and engines share host memory, so `hardware_config` does not give its size.
    if trainer.plan_memory is None:
        trainer.plan_memory = not spec.is_on_cpu
    trainer.memory_plan_version = trainer.memory_plan_version or (1 if spec.is_on_cpu else 2)
    if trainer.memory_plan_version == 2:
        _derive_sleeping_memory(spec, executor)
    if trainer.plan_memory and not trainer.recompute_layers:
        trainer.recompute = trainer.recompute or "auto"
    if trainer.optimizer.optimizer_cpu_offload is None:
        trainer.optimizer.optimizer_cpu_offload = None  # Set to null, it is left to the memory plan.
    if experiment.colocate and not _knows_engine_memory(spec, executor):
        experiment.colocated_engines = experiment.colocated_engines or "sleep"
    if trainer.share_prompts is None:
        # With routing replay, each trajectory sends the prompt to its own experts.
        trainer.share_prompts = not (trainer.fsdp or executor.trainer.routing_replay)


def derive_trainer_costs(spec: Spec) -> None:
    """Set the cost model's unset keys whose defaults differ for Libra's trainer."""
    cost = spec.experiment.cost
    cost.rollout.dispersed_kv = cost.rollout.dispersed_kv or "multi_turn"
    if cost.train.compute.launch_s is None and not (spec.is_on_cpu or spec.experiment.trainer.fsdp):
        cost.train.compute.launch_s = MEGATRON_LAUNCH_S


def _derive_sleeping_memory(spec: Spec, executor: ExecutorConfig) -> None:
    """Give the cost model the GPU memory that the executor reserves for a sleeping engine."""
    rollout, kept_gib = spec.experiment.cost.rollout, executor.engines.sleeping_gib
    if rollout.sleeping_gib is None:
        rollout.sleeping_gib = kept_gib
    elif rollout.sleeping_gib != kept_gib and (executor.model_path or kept_gib is not None):
        raise spec.error(
            "cost.rollout.sleeping_gib",
            f"{rollout.sleeping_gib}, but in a real job it follows from executor.engines.sleeping_gib; "
            "set that instead",
        )


def _knows_engine_memory(spec: Spec, executor: ExecutorConfig) -> bool:
    """Return whether the cost model can predict the vLLM engines' memory use.

    It cannot for externally started engines, or for unmodeled settings such as `extra_args`.
    """
    engines, speculation = executor.engines, spec.experiment.heterogeneous_rollout.engine.speculation
    is_plain = not (engines.extra_args or engines.dtype == "float32" or (speculation and speculation.enabled))
    is_cache_modeled = (
        not engines.kv_cache_memory_bytes or spec.experiment.cost.rollout.kv_cache_bytes is not None
    )
    return is_plain and is_cache_modeled and abilities_of(executor.launcher).starts_engines


def without_savings(spec: Spec, experiment: ExperimentConfig) -> Spec | None:
    """Return a copy of the job without the user's memory-saving settings, such as optimizer offload.

    Return None if there are no such settings, or if the job uses `memory_plan_version: 1`.
    """
    trainer, rollout = experiment.trainer, experiment.heterogeneous_rollout
    saves = {
        PLANS_MEMORY: not trainer.plan_memory,
        _RECOMPUTE: trainer.recompute == "full" and not trainer.recompute_layers,
        _OFFLOAD: trainer.optimizer.optimizer_cpu_offload,
        "trainer.optimizer.optimizer_offload_fraction": trainer.optimizer.optimizer_cpu_offload,
        _CHUNK: trainer.logits_chunk_tokens,
        "trainer.optimizer.use_precision_aware_optimizer": trainer.optimizer.use_precision_aware_optimizer,
        _ENGINES: experiment.colocated_engines == "sleep",
        "heterogeneous_rollout.gpu_memory_utilization": rollout.gpu_memory_utilization
        < EngineMemory().utilization,
    }
    keys = [key for key, is_saving in saves.items() if is_saving and not is_chosen(spec.document, key)]
    if trainer.memory_plan_version == 1 or not keys:
        return None
    spec = spec.copy()
    spec.unset(*keys, *[_OFFLOAD] * ("trainer.optimizer.optimizer_offload_fraction" in keys))
    return spec


def leanest_settings(experiment: ExperimentConfig) -> dict[str, Any]:
    """Return the settings that minimize the trainer's GPU memory without changing what is learned."""
    settings: dict[str, Any] = {
        _RECOMPUTE: "full",
        "trainer.recompute_layers": 0,
        "trainer.micro_batch_tokens": experiment.heterogeneous_rollout.max_model_len,
        _CHUNK: LEAN_CHUNK_TOKENS,
        _OFFLOAD: True,
    }
    return settings | ({_ENGINES: "sleep"} if experiment.colocate else {})
