"""The step from config version 2, whose defaults depended on which keys a job had."""

from typing import Any, Final

from libra.migrations.choices import FIRST_SPLIT
from libra.migrations.tree import OldDefault, Step, Tree, put, value_of

_OFFLOAD: Final = "trainer.optimizer.optimizer_cpu_offload"
_CONSTANTS: Final[Tree] = {
    "max_head_offpolicyness": 4,
    "max_concurrent_rollouts": 64,
    "heterogeneous_rollout.scheduling.max_queue_length": 100,
    "heterogeneous_rollout.max_model_len": 40_960,
    "executor.sampling.max_new_tokens": 1024,
    "executor.limit_reward": 0.0,
    "hardware_config": "A800",
    "model_arch_config": "Qwen3-14B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
}
_BESIDE_A_TABLE: Final[Tree] = {"batch_size": 32, "n_samples": 4, "total_steps": 100}
_IN_PLAYBACK: Final[Tree] = {
    f"{section}.{name}": was
    for section in ("workload", "workload.simulated")
    for name, was in (("num_prompts", 1024), ("order", "file"), ("num_epochs", 1))
}
_ON_CPUS: Final[Tree] = {
    "trainer.dtype": "bfloat16",
    "executor.engines.dtype": "auto",
    "heterogeneous_rollout.engine.block_size": 16,
}


def _kept(defaults: Tree, key: str = "", *values: Any) -> list[OldDefault]:
    """Return the defaults that a run keeps if it has their values, and one of `values` under `key`."""

    def kept(name: str, was: Any) -> OldDefault:
        def applies(config: Tree) -> bool:
            return value_of(config, name) == was and (not key or value_of(config, key) in values)

        return OldDefault(name, was, "kept", applies)

    return [kept(name, was) for name, was in defaults.items()]


def _kept_in_repairs(name: str, was: Any) -> OldDefault:
    """Return a default of `r2e_gym`. A stored task has only the keys that its job set."""

    def applies(config: Tree) -> bool:
        task: Tree = value_of(config, "workload.environment") or {}
        return task.get("kind") == "r2e_gym" and name not in task

    return OldDefault(f"workload.environment.{name}", was, "kept", applies)


def _has_planner(config: Tree) -> bool:
    return bool(value_of(config, "global_resource_planner.enabled"))


def _has_default_admission(config: Tree) -> bool:
    return value_of(config, "policies.admission.kind") in ("concurrency_and_staleness", "kv_aware")


def _convert(config: Tree) -> None:
    planner: Tree = config.get("global_resource_planner") or {}
    # Null allowed it only in simulations.
    if planner and planner.get("runtime_reconfigure_training") is None:
        planner["runtime_reconfigure_training"] = "executor" not in config
    # Only a colocated trainer was offloaded unasked.
    is_split = value_of(config, "trainer.memory_plan_version") == 2 and not config.get("colocate")
    if is_split and value_of(config, _OFFLOAD) is None:
        put(config, _OFFLOAD, False)


ONE_SET_OF_DEFAULTS: Final = Step(
    defaults=(
        *_kept(_CONSTANTS),
        *_kept(_BESIDE_A_TABLE, "workload.simulated.kind", "turns", "run"),
        *_kept(_IN_PLAYBACK, "executor.playback", True),
        *_kept({"executor.engines.sleeping_gib": 2.0}, "colocate", True),
        *_kept(_ON_CPUS, "hardware_config", "CPU"),
        _kept_in_repairs("max_turns", 4),
        _kept_in_repairs("skip_unsolvable", False),
        OldDefault(FIRST_SPLIT, "grp", "kept", _has_planner),
        OldDefault("policies.admission.beyond_last_step", True, "replayed", _has_default_admission),
    ),
    convert=_convert,
)
