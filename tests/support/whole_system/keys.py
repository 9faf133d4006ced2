"""The config keys that can change scheduling, and why the draw leaves some of them out.

A new key must either join `draw.py` or be listed here, or `tests/property/test_whole_system.py` fails.
"""

import dataclasses
import typing

from libra.config.schema import ExperimentConfig
from libra.core.settings import MODELLED, NotSimulated, Simulated
from libra.job.declared_keys import marks_of_type
from libra.policies.admission import AdmissionConfig
from libra.policies.recovery import RecoveryConfig
from libra.policies.train_loop import TrainLoopConfig
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.job_load import EpisodeSlots


def _under(section, names):
    return [f"{section}.{name}" for name in names.split()]


_ENGINE, _PLANNER = "heterogeneous_rollout.engine", "global_resource_planner"
NOT_DRAWN = {
    "It changes only durations or memory, and the mocks have fixed speeds and no memory.": [
        *("cost", "trainer", "executor.trainer", "heterogeneous_rollout.gpu_memory_utilization"),
        *_under(_ENGINE, "max_num_batched_tokens enforce_eager quantization kv_cache_dtype"),
        *_under(_ENGINE, "num_redundant_experts"),
        *_under(f"{_ENGINE}.speculation", "method prompt_lookup_min prompt_lookup_max acceptance"),
        *_under(f"{_ENGINE}.speculation", "group_drafts draft_model"),
        *_under("executor.engines", "dtype omp_threads sleeping_gib transport"),
    ],
    "The mock engines have no KV cache.": [
        *_under(_ENGINE, "block_size enable_prefix_caching kv_watermark_fraction keep_prefix_cache_on_load"),
        *_under(_ENGINE, "num_gpu_blocks_override"),
        "executor.engines.kv_cache_memory_bytes",
    ],
    "The mock engines serve in the order of arrival.": _under(_ENGINE, "scheduling_policy"),
    "The test launches its own engines, from its own model.": [
        "executor.engines.endpoints",
        "executor.model_path",
    ],
    "It decides which plan is chosen, or when. The draw forces plans and loans, to test how they are applied.": [
        *("heterogeneous_rollout.enabled", "policies.planning"),
        *_under(
            _PLANNER, "fixed_train_gpus allowed_rollout_tp allowed_train_tp allowed_train_pp allowed_train_cp"
        ),
        *_under(_PLANNER, "micro_batch_tokens rollout_node_tp_pattern require_heterogeneous_rollout_tp"),
        *_under(_PLANNER, "allocation_granularity_gpus min_train_gpus min_rollout_gpus evaluate_turns"),
        *_under(_PLANNER, "evaluate_min_gain_ratio max_history min_gain_ratio reconfiguration_cost_s"),
        *_under(_PLANNER, "plain_gain_ratio length_trend undo_losing_changes"),
        *_under(_PLANNER, "runtime_online_replanning runtime_replan_cooldown_steps runtime_drift_threshold"),
        *_under(_PLANNER, "runtime_queue_pressure_threshold runtime_active_rollout_pressure_threshold"),
        *_under(
            _PLANNER, "runtime_rejected_rollout_delta_threshold runtime_rollout_train_imbalance_threshold"
        ),
        *_under(_PLANNER, "runtime_training_pool_target_gpus elastic_hybrid_max_workers"),
        *_under(_PLANNER, "elastic_hybrid_replica_size_gpus elastic_hybrid_min_rollout_gpus"),
        *_under(_PLANNER, "elastic_hybrid_min_gain_ratio elastic_hybrid_signal_ttl_steps"),
    ],
    "It switches off or narrows what a forced plan or loan is drawn to exercise.": [
        *_under(_PLANNER, "runtime_dynamic_reconfiguration_enabled runtime_manage_rollout_processes"),
        *_under(_PLANNER, "runtime_training_pool_plan_only runtime_cluster_swap_enabled"),
        *_under(_PLANNER, "runtime_prewarm_no_spare_fallback_strategy decouple_communication_domains"),
        *_under(_PLANNER, "elastic_hybrid_join_timeout_s"),
    ],
    "It only decides when a failing run gives up, and the test needs each run to finish.": [
        *_under("policies.recovery", "max_restarts max_failure_rate failure_window"),
        "policies.training.max_filtered_groups",
    ],
    "Libra derives it from keys that are drawn, or it has only one value.": [
        *_under("workload", "limits evaluation"),
        *_under("policies", "admission.training recovery.training training.training recovery.kind seed"),
        "executor.evaluation.enabled",
    ],
    "It changes no decision.": ["description", "executor.debug"],
}
"""For each reason, the keys and the whole sections that it excuses."""


def scheduling_keys():
    """Return the experiment's keys, the default policies' own, and those of the executor that affect a run's time."""
    keys = [*_keys_of(ExperimentConfig), *_keys_of(EnvironmentWorkload, "workload.")]
    keys += _keys_of(EpisodeSlots, "workload.slots.")
    shared = {each.name for each in dataclasses.fields(ExperimentConfig)}
    for role, config in (
        ("admission", AdmissionConfig),
        ("recovery", RecoveryConfig),
        ("training", TrainLoopConfig),
    ):
        keys += [f"policies.{role}.{name}" for name in _keys_of(config) if name not in shared]
    modelled = [key for key, mark in marks_of_type(Simulated).items() if mark is MODELLED]
    return keys + sorted(
        key for key in (*modelled, *marks_of_type(NotSimulated)) if key.startswith("executor.")
    )


def _keys_of(config, section=""):
    hints = typing.get_type_hints(config)
    for each in dataclasses.fields(config):
        key, kind = section + each.name, hints[each.name]
        yield from _keys_of(kind, f"{key}.") if dataclasses.is_dataclass(kind) else [key]
