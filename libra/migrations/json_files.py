"""Upgrades a config search's stored result (`search.json`), and version 1 of a verl job's `job.json`.

Earlier releases stored no alternatives, changes or launch command with a search, and these cannot be recomputed.
Readers leave out what a result lacks.
"""

from collections.abc import Mapping
from typing import Any, Final

_ALLOWED_KEY_PREFIXES: Final = (
    *("name", "hardware_config", "model_arch_config", "cluster.", "trainer.", "cost.profile", "sim."),
    *("n_samples", "batch_size", "max_concurrent_rollouts", "max_head_offpolicyness"),
    *("train_gpus", "heterogeneous_rollout.instances", "colocate"),
    *(f"heterogeneous_rollout.{key}" for key in ("max_model_len", "gpu_memory_utilization", "engine.")),
)
"""The keys that the file may set. None of them refers to code, so opening a record never executes any."""


def migrated_confirmation(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a config search's stored `confirmation`, with the legacy key `verdict` copied to `comparison`."""
    if "comparison" in stored or "verdict" not in stored:
        return stored
    return stored | {"comparison": stored["verdict"]}


def stored_settings(stored: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return Libra's settings from a version 1 `job.json`, or None for later versions, which hold verl's config."""
    if stored.get("schema_version", 1) != 1:
        return None
    return {key: value for key, value in stored.items() if key.startswith(_ALLOWED_KEY_PREFIXES)}
