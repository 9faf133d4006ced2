"""Defines which config keys may change on resume: mainly those that affect only placement or speed.

The other keys form the run's identity, as does any new key until it is listed here.
"""

import copy
from collections.abc import Mapping
from typing import Any, Final

from libra.config.reading.tree import Document
from libra.job.loading.aliases import ALIASES
from libra.migrations.tree import value_of


def _under(block: str, names: str) -> tuple[str, ...]:
    return tuple(f"{block}.{name}" for name in names.split())


_ENGINE: Final = "heterogeneous_rollout.engine"
_TASK: Final = "workload.environment"

_PLACEMENT: Final = (
    *("hardware_config", "cluster", "colocate", "colocated_engines", "train_gpus", "slurm"),
    *_under("heterogeneous_rollout", "enabled instances gpu_memory_utilization"),
    *_under("executor", "launcher trainer_python rank"),
    *_under("executor.engines", "python host ports endpoints api_key_variable omp_threads sleeping_gib"),
    *_under(_TASK, "all_nodes slots_per_node images_path container.variables container.folders searxng.url"),
    *_under(_TASK, "sandbox.folders sandbox.allow_unconfined"),
    # A checkpoint loads under any layout. The `trainer` keys that affect learning are also stored under
    # `executor`.
    "trainer",
    *ALIASES,
    *_under("executor.trainer", "micro_batch_size max_seq_length_tokens seed custom_kernels"),
)
_SCHEDULING: Final = (
    *("max_concurrent_rollouts", "start_ahead", "stream_training", "drain_interval"),
    *("rollout_weight_reload_strategy", "heterogeneous_rollout.scheduling", "global_resource_planner"),
    *_under("policies", "seed planning"),
    *_under("policies.admission", "prefetch_trajectories kv_budget_fraction beyond_last_step"),
    *_under(
        _TASK, "sandbox.max_concurrent grader.max_programs reward_concurrency searxng.max_requests_per_s"
    ),
)
_ENGINES: Final = (
    *_under(_ENGINE, "enforce_eager max_num_seqs max_num_batched_tokens scheduling_policy speculation"),
    *_under(_ENGINE, "block_size enable_prefix_caching kv_transfer kv_watermark_fraction"),
    *_under(_ENGINE, "num_gpu_blocks_override num_redundant_experts"),
    *_under("executor.engines", "kv_cache_memory_bytes stream_interval_tokens transport"),
    *_under("executor.weight_sync", "required verify_after_sync keep_versions"),
)
_TIMEOUTS_AND_RETRIES: Final = (
    *_under(
        "executor", "max_run_s max_trainer_restarts weight_sync.deadline_s trainer.grpo.max_empty_batches"
    ),
    *_under("executor", "heartbeat_timeout_s hang_timeout_s trainer_timeout_s collective_timeout_s"),
    *_under("executor.engines", "startup_timeout_s request_timeout_s silence_timeout_s health_period_s"),
    *_under("executor.engines", "stop_grace_s lost_after_failures"),
    *_under("policies.recovery", "max_restarts restart_delay_s max_failure_rate failure_window"),
    *_under("policies.training", "max_filtered_groups sync_retry_s"),
    *("executor.outage_limit_s", f"{_TASK}.searxng.outage_limit_s"),
)
_REPORTS_AND_PREDICTIONS: Final = (
    *("name", "description", "model_arch_config", "cost"),
    *_under("workload", "simulated limits slots evaluation"),
    *_under("executor", "evaluation logging checkpoint metrics_period_s debug"),
)
_CHANGEABLE_WITH_WARNING: Final = (
    *("total_steps", "executor.trainer.optimizer.lr_decay_steps", "executor.engines.extra_args"),
    *_under("executor", "limit_reward tool_timeout_s score_timeout_s"),
    *_under(_ENGINE, "quantization kv_cache_dtype"),
    *_under(
        _TASK,
        "reward_on_error reward_timeout_s timeout_s max_body_bytes interpreter_path anthropic_variables",
    ),
)
"""The keys that can affect learning, but may need changing to rescue a failed run.
`executor.runtime.changes` warns if they change.
"""

CHANGEABLE: Final = (
    *_PLACEMENT,
    *_SCHEDULING,
    *_ENGINES,
    *_TIMEOUTS_AND_RETRIES,
    *_REPORTS_AND_PREDICTIONS,
    *_CHANGEABLE_WITH_WARNING,
)
"""The config keys and blocks that may change on resume."""

_WITHOUT_SYNC: Final = ("sync_interval", "max_head_offpolicyness", "max_batches_ahead")
"""The keys that are derived from `total_steps` when weight sync is off."""
_SYNC_MODE: Final = "executor.weight_sync.mode"
_EQUIVALENT: Final = {
    _SYNC_MODE: ("disk", "direct"),
    "policies.admission.kind": ("concurrency_and_staleness", "kv_aware"),
    "policies.training.kind": ("async_grpo", "libra.methods.pace:PaceTraining"),
}
"""For each key, the values that are interchangeable on resume because they differ only in speed. Switching to
any other value would change the training samples.
"""


def identity(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a resolved config without the keys that may change on resume."""
    kept = Document(copy.deepcopy(dict(config)))
    for source in (value_of(kept.tree, "workload.sources") or {}).values():
        source.pop("max_in_flight", None)
        source["workload"] = identity({"workload": source["workload"]})["workload"]
    syncs = value_of(kept.tree, _SYNC_MODE) != "none"
    for key in CHANGEABLE if syncs else (*CHANGEABLE, *_WITHOUT_SYNC):
        kept.remove(key)
    for key, values in _EQUIVALENT.items():
        if value_of(kept.tree, key) in values:
            kept.replace(key, " or ".join(values), "")
    # Environment blocks are stored as written, so an empty block must equal a missing block.
    for block in _under(_TASK, "sandbox searxng container grader"):
        if value_of(kept.tree, block) == {}:
            kept.remove(block)
    return kept.tree
