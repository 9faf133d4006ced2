"""Diffs two jobs' configs, and detects settings that were enabled but never took effect."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import isnan, nan
from typing import Any, Final, TypeAlias

from libra.config.reading.tree import dotted, leaves
from libra.core.findings import Finding
from libra.core.names import listed
from libra.job.findings.statement import placement_of
from libra.job.policies.sections import SECTIONS, kind_key
from libra.migrations import findings
from libra.policies.registry import Role
from libra.record.reader import Run
from sim.results.data.stored_job import job_of

Config: TypeAlias = Mapping[str, Any]
"""A resolved config, as stored in a run's record."""

_ROLES: Final[dict[Role, str]] = {
    "routing": "router",
    "admission": "admission policy",
    "training": "training policy",
    "planning": "planner",
    "recovery": "recovery policy",
}
_LABELS: Final = ("name", "description", "seed")
_FIRST_PLAN: Final = "global_resource_planner.initial_allocation_strategy"
"""A config key that is ignored when comparing jobs.

A run records the planner's initial GPU placement as if the user had configured it, so this key's effect
already shows in the placement.
"""
_PLANNER: Final = "global_resource_planner."
_PLANNER_SWITCH: Final = f"{_PLANNER}enabled"
"""A key that diffs omit as redundant if only one job has a planner."""
_PLACEMENT: Final = ("colocate", "train_gpus", "heterogeneous_rollout.instances")
_TRAINER: Final = (
    *(f"trainer.train_{each}_size" for each in ("tp", "pp", "cp", "dp", "ep")),
    "trainer.micro_batch_tokens",
)
"""Trainer keys that follow from the GPU placement, so are reported only if the placement is the same."""
_MAX_SETTINGS_SHOWN: Final = 6

NEVER_ACTED: Final = "never acted"
OUTCOME: Final = ("makespan_s", "gpu_time_s", "output_tokens", "ttft_mean_s", "turn_latency_p95_s", "step_s")
_DROPS: Final = ("num_dropped",)


@dataclass(frozen=True, slots=True)
class JobDifference:
    """The differences between a sweep variant's config and the baseline's, as text.

    Attributes:
        policies: A phrase for each policy that differs in type or settings, such as "the router".
        settings: All other differing settings, each with both values. A differing GPU placement comes first.
        placement: The variant's GPU placement, or "" if both are the same.
        base_placement: The baseline's GPU placement, or "" if both are the same.
    """

    policies: tuple[str, ...]
    settings: tuple[str, ...]
    placement: str = ""
    base_placement: str = ""

    def without_base_placement(self) -> "JobDifference":
        """Return a copy whose text omits the baseline's GPU placement, to avoid repeating it."""
        return replace(self, settings=(f"the placement ({self.placement})", *self.settings[1:]))

    @property
    def is_mixed(self) -> bool:
        """Whether both policies and other settings differ, so either could explain a change in speed."""
        return bool(self.policies and self.settings)

    def __bool__(self) -> bool:
        return bool(self.policies or self.settings)

    def __str__(self) -> str:
        parts = [*self.policies, *self.settings[:_MAX_SETTINGS_SHOWN]]
        if num_more := len(self.settings[_MAX_SETTINGS_SHOWN:]):
            parts.append(f"{num_more} more of its settings")
        return f"only in {parts[0]}" if len(parts) == 1 else f"in {listed(parts)}"


def job_difference(base: Config, own: Config) -> JobDifference:
    """Return how the config `own` differs from `base`.

    Only shared keys are compared, because a stored config lacks the keys that were added after it.
    """
    policies = {role: _policy_difference(role, base, own) for role in _ROLES}
    before, after = other_settings(base), other_settings(own)
    shared = [key for key in after if key in before and key not in (*_LABELS, _FIRST_PLAN)]
    keys = [key for key in shared if before[key] != after[key]]
    if policy_name("planning", base) != policy_name("planning", own):
        keys = [key for key in keys if key != _PLANNER_SWITCH]
        of_planner = [key for key in keys if key.startswith(_PLANNER)]
        if of_planner and policy_name("planning", base) == "none":  # The baseline's values have no effect.
            values = (f"{key.removeprefix(_PLANNER)}: {_format_value(after[key])}" for key in of_planner)
            policies["planning"] += f" ({', '.join(values)})"
            keys = [key for key in keys if key not in of_planner]
    settings: list[str] = []
    placement = base_placement = ""
    if any(key in keys for key in _PLACEMENT):
        placement, base_placement = placement_of(own), placement_of(base)
        settings.append(f"the placement ({placement} against {base_placement})")
        keys = [key for key in keys if key not in (*_PLACEMENT, *_TRAINER)]
    settings += [f"{key} ({_format_value(after[key])} against {_format_value(before[key])})" for key in keys]
    return JobDifference(tuple(filter(None, policies.values())), tuple(settings), placement, base_placement)


def other_settings(config: Config) -> dict[str, Any]:
    """Return the config values outside the scheduling policies' sections, by dotted key."""
    sections = set(SECTIONS.values())
    found = leaves(config, lambda path, value: isinstance(value, dict) and path not in sections)
    return {dotted(path): value for path, value in found if path not in sections}


def policy_section(role: Role, config: Config) -> Config:
    """Return the config section of the scheduling policy for `role` (such as routing), or {} if absent."""
    block, name = map(str, SECTIONS[role])
    return config.get(block, {}).get(name) or {}


def policy_name(role: Role, config: Config) -> str:
    """Return the short display name of the scheduling policy configured for `role`, such as routing."""
    section = policy_section(role, config)
    kind = str(section.get(kind_key(role), "none"))
    return section.get("load_balance_strategy", kind) if kind == "load_balance" else kind.rpartition(":")[2]


def own_roles(config: Config) -> list[Role]:
    """Return the scheduling roles (routing, admission and so on) that are filled by user-defined policies.

    Libra's implementations of published methods use the same `module:Class` form, but are excluded.
    """
    kinds: dict[Role, str] = {role: str(policy_section(role, config).get(kind_key(role))) for role in _ROLES}
    return [role for role, kind in kinds.items() if ":" in kind and not kind.startswith("libra.")]


def _policy_difference(role: Role, base: Config, own: Config) -> str:
    before, after = policy_section(role, base), policy_section(role, own)
    if policy_name(role, base) != policy_name(role, own):
        return f"the {_ROLES[role]}"
    keys = [key for key in after if key in before and before[key] != after[key]]
    # A real run identifies a notebook's class by the path of its snapshot file.
    if (kind := kind_key(role)) in keys and not any("/" in str(each[kind]) for each in (before, after)):
        return f"the {_ROLES[role]}"
    settings = [key for key in keys if key != kind]
    if not own_roles(own):  # The name of a user's variant already includes its values.
        settings = [
            f"{key} ({_format_value(after[key])} against {_format_value(before[key])})" for key in settings
        ]
    return f"the {_ROLES[role]}'s {listed(settings)}" if settings else ""


def _format_value(value: object) -> str:
    return value if value and isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def unused_settings(runs: Sequence[Run]) -> Iterator[str]:
    """Yield a warning for each enabled setting that never triggered on any seed of an experiment."""
    job = job_of(runs[0])
    training, admission = job.policies.training, job.policies.admission
    on_stale, copies = training.get("on_stale"), ("num_kv_migrations", "num_failed_migrations")
    # Each row has whether a setting is on, its text, the metrics that stay 0 unless it acts, and why they may.
    effects = (
        (
            on_stale in ("drop", "drop_finished"),
            f"policies.training.on_stale: {on_stale}",
            _DROPS,
            "no group became too stale",
        ),
        (
            training.get("dynamic_sampling"),
            "policies.training.dynamic_sampling: true",
            _DROPS,
            "no group had equal rewards",
        ),
        (
            admission.get("surplus") == "drop",
            "policies.admission.surplus: drop",
            _DROPS,
            "no group was surplus",
        ),
        (
            job.heterogeneous_rollout.engine.kv_transfer == "copy",
            "heterogeneous_rollout.engine.kv_transfer: copy",
            copies,
            "the router copied no KV cache",
        ),
        (
            job.global_resource_planner.elastic_hybrid_planning_enabled,
            f"{_PLANNER}elastic_hybrid_planning_enabled: true",
            ("gpu_lent_share",),
            "no GPU was lent",
        ),
    )
    for is_on, setting, metrics, meaning in effects:
        if is_on and all(run.summary.get(name) == 0 for run in runs for name in metrics):
            yield f"{setting} {NEVER_ACTED}, because {meaning}"


def same_outcome(first: Mapping[str, float], second: Mapping[str, float]) -> bool:
    """Return whether two runs took exactly the same time for the same work."""
    return all(first.get(name) == second.get(name) for name in OUTCOME if not isnan(first.get(name, nan)))


def stored_warnings(runs: Sequence[Run]) -> list[Finding]:
    """Return a variant's recorded warnings, which `warnings_of_seeds` selects from its runs for all seeds."""
    return warnings_of_seeds([findings.stored_warnings(run.manifest) for run in runs])


def warnings_of_seeds(stored: Sequence[Sequence[Finding]]) -> list[Finding]:
    """Return the warnings of an experiment's first seed, given the warnings of each seed.

    A warning that a policy had no effect ("never acted") is kept only if every seed has it.
    """
    return [line for line in stored[0] if line.code != "never_acted" or all(line in each for each in stored)]
