"""Diffs two resolved job configs, separating policy changes from other settings."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias

from libra.config.key_tree import dotted, leaves
from libra.core.names import listed
from libra.job.findings.statement import placement_of
from libra.job.policies.sections import SECTIONS, kind_key
from libra.policies.registry import Role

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
_PLANNER_SWITCH: Final = "global_resource_planner.enabled"
"""A key that diffs omit as redundant if only one job has a planner."""
_PLACEMENT: Final = ("colocate", "train_gpus", "heterogeneous_rollout.instances")
_TRAINER: Final = (
    *(f"trainer.train_{each}_size" for each in ("tp", "pp", "cp", "dp", "ep")),
    "trainer.micro_batch_tokens",
)
"""Trainer keys that follow from the GPU placement, so are reported only if the placement is the same."""
_MAX_SETTINGS_SHOWN: Final = 6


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
    policies = [_policy_difference(role, base, own) for role in _ROLES]
    before, after = other_settings(base), other_settings(own)
    shared = [key for key in after if key in before and key not in (*_LABELS, _FIRST_PLAN)]
    keys = [key for key in shared if before[key] != after[key]]
    if policy_name("planning", base) != policy_name("planning", own):
        keys = [key for key in keys if key != _PLANNER_SWITCH]
    settings: list[str] = []
    placement = base_placement = ""
    if any(key in keys for key in _PLACEMENT):
        placement, base_placement = placement_of(own), placement_of(base)
        settings.append(f"the placement ({placement} against {base_placement})")
        keys = [key for key in keys if key not in (*_PLACEMENT, *_TRAINER)]
    settings += [f"{key} ({_format_value(after[key])} against {_format_value(before[key])})" for key in keys]
    return JobDifference(tuple(filter(None, policies)), tuple(settings), placement, base_placement)


def other_settings(config: Config) -> dict[str, Any]:
    """Return the config values outside the policy sections, by dotted key."""
    sections = set(SECTIONS.values())
    found = leaves(config, lambda path, value: isinstance(value, dict) and path not in sections)
    return {dotted(path): value for path, value in found if path not in sections}


def policy_section(role: Role, config: Config) -> Config:
    """Return the config section of the policy for `role` (such as routing), or {} if absent."""
    block, name = map(str, SECTIONS[role])
    return config.get(block, {}).get(name) or {}


def policy_name(role: Role, config: Config) -> str:
    """Return the short display name of the policy configured for `role`, such as routing."""
    section = policy_section(role, config)
    kind = str(section.get(kind_key(role), "none"))
    return section.get("load_balance_strategy", kind) if kind == "load_balance" else kind.rpartition(":")[2]


def own_roles(config: Config) -> list[Role]:
    """Return the policy roles (routing, admission and so on) that are filled by user-defined policies.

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
