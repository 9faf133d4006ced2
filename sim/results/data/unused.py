"""Detects settings that were enabled but never triggered, so had no effect on the run."""

from collections.abc import Iterator, Mapping, Sequence
from math import isnan, nan
from typing import Final

from libra.record.reader import Run
from sim.results.data.conditions import setting

NEVER_ACTED: Final = "never acted"
OUTCOME: Final = ("makespan_s", "gpu_time_s", "output_tokens", "ttft_mean_s", "turn_latency_p95_s", "step_s")
_DROPS: Final = ("num_dropped",)
_EFFECTS: Final = (
    ("policies.training.on_stale", "drop", _DROPS, "no group became too stale"),
    ("policies.training.on_stale", "drop_finished", _DROPS, "no group became too stale"),
    ("policies.training.dynamic_sampling", True, _DROPS, "no group had equal rewards"),
    ("policies.admission.surplus", "drop", _DROPS, "no group was surplus"),
    (
        "heterogeneous_rollout.engine.kv_transfer",
        "copy",
        ("num_kv_migrations", "num_failed_migrations"),
        "the router copied no KV cache",
    ),
    ("global_resource_planner.elastic_hybrid_planning_enabled", True, ("gpu_lent_share",), "no GPU was lent"),
)
"""Tuples of a config key, its enabling value, the metrics that stay 0 unless it triggers, and an explanation."""


def unused_settings(runs: Sequence[Run]) -> Iterator[str]:
    """Yield a warning for each enabled setting that never triggered on any seed of an experiment."""
    for key, value, metrics, meaning in _EFFECTS:
        if setting(runs[0], key) == value and all(
            run.summary.get(name) == 0 for run in runs for name in metrics
        ):
            yield f"{key}: {str(value).lower()} {NEVER_ACTED}, because {meaning}"


def same_outcome(first: Mapping[str, float], second: Mapping[str, float]) -> bool:
    """Return whether two runs took exactly the same time for the same work."""
    return all(first.get(name) == second.get(name) for name in OUTCOME if not isnan(first.get(name, nan)))


def stored_warnings(runs: Sequence[Run]) -> list[str]:
    """Return the recorded warnings of one variant, given its runs for all seeds."""
    return warnings_of_seeds([run.manifest.get("warnings", []) for run in runs])


def warnings_of_seeds(stored: Sequence[Sequence[str]]) -> list[str]:
    """Return the warnings of an experiment's first seed, given the warnings of each seed.

    A warning that a policy had no effect ("never acted") is kept only if every seed has it.
    """
    return [line for line in stored[0] if NEVER_ACTED not in line or all(line in each for each in stored)]
