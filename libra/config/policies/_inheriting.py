"""Gives a policy that replaces the experiment's own those settings of it that it does not name."""

from dataclasses import Field
from typing import Any

from libra.config._policy_fields import policy_fields
from libra.config.document import Document, Tree, apply_overrides
from libra.config.policies.sections import SECTIONS, kind_key, section_key
from libra.config.unchecked import origin_at, value_at
from libra.policies.registry import ROUTER_ALIASES, Role


def inherit_settings(arm: Document, base: Document, *, obeys_names: bool = True) -> list[str]:
    """Add the settings that the arm's policies inherit from the experiment's, in place, and return their keys.

    Two policies share a setting only if both configs have it from one class. Equal names alone may mean anything.

    Args:
        obeys_names: An arm that names `load_balance` does not inherit the strategy that an alias such as
            `round_robin` stands for. It is false only for sweeps that an earlier release began.
    """
    inherited: list[str] = []
    for role in SECTIONS:
        section = section_key(role)
        is_switched_off = role == "planning" and not value_at(arm, section)
        if is_switched_off or value_at(arm, section) == value_at(base, section):
            continue
        named = _settings_of(arm, role)
        names_balancer = obeys_names and value_at(arm, f"{section}.{kind_key(role)}") == "load_balance"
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
    """Return what the role's section sets. `with_alias` adds the strategy that a router's alias stands for."""
    section: Any = value_at(document, section_key(role))
    settings: Tree = {**section} if isinstance(section, dict) else {}  # Validation explains anything else.
    kind = str(settings.pop(kind_key(role), ""))
    if with_alias and role == "routing" and kind in ROUTER_ALIASES:
        settings.setdefault("load_balance_strategy", ROUTER_ALIASES[kind])
    return settings


def _fields_of(document: Document, role: Role) -> dict[str, Field[Any]]:
    key = f"{section_key(role)}.{kind_key(role)}"
    return policy_fields(role, value_at(document, key), document.folder_of(tuple(key.split("."))))
