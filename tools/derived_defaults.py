"""The defaults that a job gets where they are not those of a config class, for the reference's tables."""

from functools import cache
from typing import Any, Final

from libra.config.document import mapping_document
from libra.config.reading.tree import dotted, leaves
from libra.job.resolve import resolve

FOLLOW_THE_JOB: Final = frozenset(
    {
        "colocate",
        "train_gpus",
        "max_concurrent_rollouts",
        "heterogeneous_rollout.instances",
        "heterogeneous_rollout.max_model_len",
        "executor.sampling.max_new_tokens",
    }
)
"""The keys that have no constant default."""

_JOB: Final = {
    "hardware_config": "H100",
    "cluster.gpus_per_node": 2,
    "model_arch_config": "Qwen3-0.6B",
    "workload": {"kind": "preset"},
    "train_gpus": 1,
    "heterogeneous_rollout.instances": [{"tp": 1}],
}


@cache
def profile_defaults() -> dict[str, Any]:
    """Return the trainer's and the costs' settings in a job on GPUs that names no profile, by key."""
    tree = resolve(mapping_document(_JOB), {}).tree()
    values = {
        dotted(path): value for path, value in leaves({name: tree[name] for name in ("trainer", "cost")})
    }
    return values | {"executor.weight_sync.mode": values["cost.sync.mode"]}
