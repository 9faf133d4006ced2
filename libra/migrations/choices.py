"""Infers what Libra chose for a training run of release 0.7 or earlier, whose `run.json` has no `choices`.

The functions take two config trees: the user's `job`, and the run's `stored` config.
"""

from typing import Any, Final, Literal

from libra.migrations._tree import Tree, value_of

_PLANS_MEMORY: Final = "trainer.plan_memory"
_PLAN_VERSION: Final = "trainer.memory_plan_version"
_SHARES: Final = "trainer.share_prompts"
_OFFLOAD: Final = "trainer.optimizer.optimizer_cpu_offload"

_SIZES: Final = ("hardware_config", "cluster", "heterogeneous_rollout.max_model_len")
_FROM_TABLE: Final = (
    *("n_samples", "batch_size", "total_steps", "max_head_offpolicyness", "max_concurrent_rollouts"),
    "heterogeneous_rollout.scheduling.max_queue_length",
)
_PLACEMENT: Final = (
    *(
        "colocate",
        "train_gpus",
        "heterogeneous_rollout.instances",
        "heterogeneous_rollout.engine.max_num_seqs",
    ),
    *(f"trainer.train_{name}_size" for name in ("tp", "pp", "cp", "dp", "ep")),
)
_REMEDIES: Final = {_OFFLOAD: True, "trainer.logits_chunk_tokens": 1024}
"""What Libra set if the trainer did not fit otherwise."""


def unrecorded_choices(
    stored: Tree, *, is_placed: bool, has_table: bool
) -> dict[str, Literal["job", "placement"]]:
    """Return the config keys that Libra may have chosen, each with its kind of choice.

    Args:
        is_placed: Whether the job fully specifies its GPU placement.
        has_table: Whether the job's workload is a table of rollouts.
    """
    kinds: dict[str, Literal["job", "placement"]] = dict.fromkeys(_SIZES, "job")
    for key in _FROM_TABLE if has_table else ():
        kinds[key] = "job"
    # The planner chooses this value again for each layout.
    if not value_of(stored, "global_resource_planner.enabled"):
        kinds["trainer.micro_batch_tokens"] = "placement"
    remedies = [key for key, value in _REMEDIES.items() if value_of(stored, key) == value]
    for key in () if is_placed else (*_PLACEMENT, *remedies):
        kinds[key] = "placement"
    return kinds


def unrecorded_memory_choices(job: Tree, stored: Tree) -> dict[str, Any]:
    """Return the memory settings that the resumed run keeps, where the job does not set its own.

    The memory plan itself is not stored, but it is deterministic, so these keys and the job's sizes reproduce
    it.
    """
    had_plan = bool(value_of(stored, _PLANS_MEMORY))
    if value_of(job, _PLANS_MEMORY) not in (None, had_plan):
        return {}
    kept: dict[str, Any] = {_PLANS_MEMORY: had_plan, _PLAN_VERSION: value_of(stored, _PLAN_VERSION) or 1}
    if not value_of(stored, _SHARES):
        kept[_SHARES] = False
    # The keys in a group depend on each other, so the job overrides all of them or none.
    groups: list[tuple[str, ...]] = [
        ("trainer.recompute", "trainer.recompute_layers"),
        ("colocated_engines",),
    ]
    if value_of(stored, _OFFLOAD):
        groups.append((_OFFLOAD, "trainer.optimizer.optimizer_offload_fraction"))
    # Without `plan_memory`, a stored false was only the default.
    elif value_of(stored, _PLANS_MEMORY) is not None:
        groups.append((_OFFLOAD,))
    for keys in groups:
        if all(value_of(job, key) is None for key in keys):
            kept |= {key: value_of(stored, key) for key in keys}
    return {key: value for key, value in kept.items() if value is not None}


def lacks_inheritance(stored: Tree) -> bool:
    """Return whether the run began before a sweep's variants inherited the policy settings of its base."""
    # The release that introduced inheritance was also the first to store `plan_memory`.
    return value_of(stored, _PLANS_MEMORY) is None
