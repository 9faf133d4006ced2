"""Says in what two resolved jobs differ, with the policies apart from all other settings."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias

from libra.config._findings.statement import placement_of
from libra.config._key_tree import dotted, leaves
from libra.config.policies.sections import SECTIONS, kind_key
from libra.core._names import listed
from libra.policies.registry import Role

Config: TypeAlias = Mapping[str, Any]
"""A resolved configuration, as a run's record has it."""

_ROLES: Final[dict[Role, str]] = {
    "routing": "router",
    "admission": "admission policy",
    "training": "training policy",
    "planning": "planner",
    "recovery": "recovery policy",
}
_LABELS: Final = ("name", "description", "seed")
_FIRST_PLAN: Final = "global_resource_planner.initial_allocation_strategy"
"""A planned job records its first plan as configured, so this key shows in the placement alone."""
_PLANNER_SWITCH: Final = "global_resource_planner.enabled"
"""Where only one job has a planner, this key says no more than that."""
_PLACEMENT: Final = ("colocate", "train_gpus", "heterogeneous_rollout.instances")
_TRAINER: Final = (
    *(f"trainer.train_{each}_size" for each in ("tp", "pp", "cp", "dp", "ep")),
    "trainer.micro_batch_tokens",
)
"""These follow from a placement, unless they are all that differs."""
_MOST_SETTINGS: Final = 6


@dataclass(frozen=True, slots=True)
class JobDifference:
    """policies: the roles whose policy or its settings differ. settings: all else, each with both values.

    placement, base_placement: empty unless they differ, and then they are the first of the settings.
    """

    policies: tuple[str, ...]
    settings: tuple[str, ...]
    placement: str = ""
    base_placement: str = ""

    def without_base_placement(self) -> "JobDifference":
        """Return the difference for a reader who already knows the baseline's placement."""
        return replace(self, settings=(f"the placement ({self.placement})", *self.settings[1:]))

    @property
    def is_mixed(self) -> bool:
        """Whether a difference in speed could be a policy's or a setting's."""
        return bool(self.policies and self.settings)

    def __bool__(self) -> bool:
        return bool(self.policies or self.settings)

    def __str__(self) -> str:
        parts = [*self.policies, *self.settings[:_MOST_SETTINGS]]
        if num_more := len(self.settings[_MOST_SETTINGS:]):
            parts.append(f"{num_more} more of its settings")
        return f"only in {parts[0]}" if len(parts) == 1 else f"in {listed(parts)}"


def job_difference(base: Config, own: Config) -> JobDifference:
    """Return what `own` has that `base` has not. Earlier releases lack some keys, so only shared ones count."""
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
    settings += [f"{key} ({_shown(after[key])} against {_shown(before[key])})" for key in keys]
    return JobDifference(tuple(filter(None, policies)), tuple(settings), placement, base_placement)


def other_settings(config: Config) -> dict[str, Any]:
    """Return each value outside the policies' sections, by its dotted key."""
    sections = set(SECTIONS.values())
    found = leaves(config, lambda path, value: isinstance(value, dict) and path not in sections)
    return {dotted(path): value for path, value in found if path not in sections}


def policy_section(role: Role, config: Config) -> Config:
    """Return the name and the settings of a role's policy, or nothing if the job has none."""
    block, name = map(str, SECTIONS[role])
    return config.get(block, {}).get(name) or {}


def policy_name(role: Role, config: Config) -> str:
    """Return what a sweep calls a role's policy."""
    section = policy_section(role, config)
    kind = str(section.get(kind_key(role), "none"))
    return section.get("load_balance_strategy", kind) if kind == "load_balance" else kind.rpartition(":")[2]


def own_roles(config: Config) -> list[Role]:
    """Return the roles that a policy of the user's has. The published methods are named like those."""
    kinds: dict[Role, str] = {role: str(policy_section(role, config).get(kind_key(role))) for role in _ROLES}
    return [role for role, kind in kinds.items() if ":" in kind and not kind.startswith("libra.")]


def _policy_difference(role: Role, base: Config, own: Config) -> str:
    before, after = policy_section(role, base), policy_section(role, own)
    if policy_name(role, base) != policy_name(role, own):
        return f"the {_ROLES[role]}"
    keys = [key for key in after if key in before and before[key] != after[key]]
    # A real run knows a class of a notebook by the file of its snapshot.
    if (kind := kind_key(role)) in keys and not any("/" in str(each[kind]) for each in (before, after)):
        return f"the {_ROLES[role]}"
    settings = [key for key in keys if key != kind]
    if not own_roles(own):  # The name of a user's arm already gives its values.
        settings = [f"{key} ({_shown(after[key])} against {_shown(before[key])})" for key in settings]
    return f"the {_ROLES[role]}'s {listed(settings)}" if settings else ""


def _shown(value: object) -> str:
    return value if value and isinstance(value, str) else json.dumps(value, ensure_ascii=False)
