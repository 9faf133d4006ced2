"""Support for `LIBRA_CPU_SCALE`, which shrinks a GPU experiment to a CPU smoke test.

The test keeps the number of nodes, but runs a tiny model.
"""

from typing import Any, Final, cast

from libra.config.reading.origin import DEFAULT, Rank
from libra.config.reading.tree import Document, Tree
from libra.config.schema import ClusterConfig
from libra.config.unchecked import has_key, origin_at, router_defaults, value_at
from libra.job.choices import fill
from libra.job.resolved import to_plain
from libra.job.sources.env_table import CPU_SCALE, PLANNER, ROLLOUT, ROUTER

ON_CPU: Final[dict[str, Any]] = {
    "hardware_config": "CPU",
    "model_arch_config": "Qwen3-tiny",  # The only model with a CPU cost calibration.
    "cost.rollout.calibrations": [],
    f"{ROLLOUT}.engine.block_size": 32,
    f"{ROLLOUT}.engine.max_num_seqs": 32,
    f"{ROLLOUT}.engine.max_num_batched_tokens": 2048,
    "executor.engines.dtype": "float32",
    "executor.engines.kv_cache_memory_bytes": 1 << 26,
    "executor.trainer.dtype": "float32",
    "executor.trainer.grpo.max_empty_batches": 1_000_000,  # A randomly initialized model earns no reward.
}
"""The overrides for a CPU smoke test, applied after other environment variables and before `--set`."""

_NODE: Final = "cluster.gpus_per_node"
_PLANNER_SIZE_KEYS: Final = (
    "force_train_gpus",
    "fixed_train_gpus",
    "runtime_training_pool_target_gpus",
    "min_train_gpus",
    "min_rollout_gpus",
    "allocation_granularity_gpus",
    "force_rollout_tp_list",
    "rollout_node_tp_pattern",
    "elastic_hybrid_replica_size_gpus",
    "elastic_hybrid_min_rollout_gpus",
)
_SIZES: Final = (
    _NODE,
    "train_gpus",
    "trainer.train_tp_size",
    "executor.trainer.train_tp_size",
    "trainer.train_ep_size",
    "executor.trainer.train_ep_size",
    f"{ROLLOUT}.instances",
    *(f"{PLANNER}.{name}" for name in _PLANNER_SIZE_KEYS),
)
_CHOICES: Final = (f"{PLANNER}.allowed_rollout_tp", f"{PLANNER}.allowed_train_tp")
"""The keys that list allowed TP sizes, which must stay free of duplicates."""


_BUCKETS: Final = f"{ROUTER}.cmlfq_buckets"


def shrink(document: Document, scale: int) -> None:
    """Divide every TP size and GPU count in the config by `scale`, regardless of where it was set.

    Positive values never fall below 1, and 0 stays 0.
    """
    buckets = {
        f"{ROUTER}.{name}": to_plain(default)
        for name, default in router_defaults(document).items()
        if name.endswith("_buckets") and isinstance(default, tuple)
    }
    if _BUCKETS in buckets and not has_key(document, _BUCKETS):
        # After scaling, the default buckets would be mistaken for user-specified ones.
        fill(document, {f"{_BUCKETS}_follow_plan": True}, CPU_SCALE.origin)
    defaults = {_NODE: ClusterConfig().gpus_per_node, **buckets}
    for key in (*_SIZES, *_CHOICES, *buckets):
        value, origin = value_at(document, key), origin_at(document, key)
        if value is None:
            value, origin = defaults.get(key), DEFAULT
        divided = _divided(value, scale, once=key in _CHOICES)
        if divided != value:
            rank = max(origin.rank, Rank.FILE)  # A scaled default must rank as an explicit value.
            document.replace(key, divided, origin.derived(f"{origin} / {CPU_SCALE.origin}", rank))


def _divided(value: Any, scale: int, *, once: bool = False) -> Any:
    if isinstance(value, dict):  # An engine instance, a bucket or the trainer's minimum size.
        entries = cast(Tree, value).items()
        return {
            key: _divided(item, scale, once=True) if key in ("tp", "at_least") else item
            for key, item in entries
        }
    if isinstance(value, list):
        items = [_divided(item, scale) for item in cast(list[Any], value)]
        return [item for i, item in enumerate(items) if not (once and item in items[:i])]
    return max(1, value // scale) if type(value) is int and value > 0 else value
