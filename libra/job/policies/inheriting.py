"""Helpers that let an overriding policy inherit unspecified settings from the policy that it replaces."""

from dataclasses import Field
from typing import Any

from libra.config.document import apply_overrides
from libra.config.policy_fields import policy_fields
from libra.config.reading.tree import Document, Tree
from libra.config.unchecked import origin_at, value_at
from libra.job.policies.sections import SECTIONS, kind_key, section_key
from libra.policies.registry import ROUTER_ALIASES, Role


def inherit_settings(arm: Document, base: Document) -> list[str]:
    """Copy the policy settings that a sweep variant (`arm`) omits from the base config, and return their keys.

    A setting is copied only if both policies' config classes get it from the same class, since unrelated
    settings may share a name. `arm` is edited in place.
    """
    inherited: list[str] = []
    for role in SECTIONS:
        section = section_key(role)
        own, inherits_from = (each.section(SECTIONS[role]).tree for each in (arm, base))
        if own == inherits_from or (role == "planning" and not own):  # Such an arm has no planner.
            continue
        named = _settings_of(arm, role)
        names_balancer = own.get(kind_key(role)) == "load_balance"
        offered = _settings_of(base, role, with_alias=not names_balancer)
        missing = {name: value for name, value in offered.items() if name not in named}
        if not missing:
            continue
        ours, theirs = _fields_of(arm, role), _fields_of(base, role)
        for name, value in missing.items():
            if name in ours and ours[name] is theirs.get(name):
                key = f"{section}.{name}"
                apply_overrides(arm, {key: value}, origin_at(base, key))
                inherited.append(key)
    return inherited


def _settings_of(document: Document, role: Role, *, with_alias: bool = True) -> Tree:
    """Return the settings in a policy role's config section.

    Args:
        with_alias: Also include the `load_balance_strategy` implied by a shorthand router name such as
            `round_robin`.
    """
    settings = document.section(SECTIONS[role]).tree
    kind = str(settings.pop(kind_key(role), ""))
    if with_alias and role == "routing" and kind in ROUTER_ALIASES:
        settings.setdefault("load_balance_strategy", ROUTER_ALIASES[kind])
    return settings


def _fields_of(document: Document, role: Role) -> dict[str, Field[Any]]:
    key = f"{section_key(role)}.{kind_key(role)}"
    return policy_fields(role, value_at(document, key), document.folder_of(tuple(key.split("."))))
