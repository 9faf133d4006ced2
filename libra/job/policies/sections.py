"""The config section of each policy role, and the full names of the policies in them."""

from collections.abc import Iterator
from typing import Any, Final

from libra.config.reading.tree import Document, KeyPath
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError
from libra.policies.registry import ROUTER_ALIASES, Role
from libra.usercode.loading import located

SECTIONS: Final[dict[Role, KeyPath]] = {
    "recovery": ("policies", "recovery"),
    "training": ("policies", "training"),
    "planning": ("policies", "planning"),
    "admission": ("policies", "admission"),
    "routing": ("heterogeneous_rollout", "scheduling"),
}
"""The config path of each policy role's section, in the order in which the controller calls the policies."""


def section_key(role: Role) -> str:
    """Return the dotted key of a policy role's config section."""
    return ".".join(map(str, SECTIONS[role]))


def kind_key(role: Role) -> str:
    """Return the key that selects the policy within a role's config section."""
    return "scheduler_type" if role == "routing" else "kind"


def own_kinds(document: Document) -> Iterator[tuple[Role, str]]:
    """Yield the role and name of each user-defined policy in the config, with file paths made absolute."""
    for role in SECTIONS:
        kind = value_at(document, f"{section_key(role)}.{kind_key(role)}")
        if isinstance(kind, str) and ":" in kind:
            yield role, located(kind, document.folder_of((*SECTIONS[role], kind_key(role))))


def with_full_policy_names(document: Document) -> Document:
    """Expand a router's short name and make policies' file paths absolute, in place. May raise UserError."""
    for key, (value, origin) in (
        _router_alias_overrides(document) | _absolute_path_overrides(document)
    ).items():
        document.replace(key, value, origin)
    return document


def _absolute_path_overrides(document: Document) -> dict[str, tuple[Any, str]]:
    """Return overrides that make policy file paths absolute, so that a stored run replays from any folder."""
    kinds = {f"{section_key(role)}.{kind_key(role)}": kind for role, kind in own_kinds(document)}
    return {key: (kind, origin_at(document, key)) for key, kind in kinds.items()}


def _router_alias_overrides(document: Document) -> dict[str, tuple[Any, str]]:
    section = section_key("routing")
    settings, origin = (
        document.section(SECTIONS["routing"]).tree,
        origin_at(document, f"{section}.scheduler_type"),
    )
    name = settings.get("scheduler_type")
    if not isinstance(name, str) or name not in ROUTER_ALIASES:
        return {}
    strategy, key = ROUTER_ALIASES[name], f"{section}.load_balance_strategy"
    if (given := settings.get("load_balance_strategy")) not in (None, strategy):
        raise UserError(
            f"{given} contradicts scheduler_type: {name}; remove it, or set scheduler_type: load_balance",
            place=origin_at(document, key),
            key=key,
        )
    return {f"{section}.scheduler_type": ("load_balance", origin), key: (strategy, origin)}
