"""Looks into a document that is not validated yet. What is malformed counts as absent: validation names it later."""

import dataclasses
from typing import Any, Final, cast

from libra.config._reading.origin import Origin
from libra.config.document import Document, Tree
from libra.config.schema import DEFAULT_KINDS
from libra.core.errors import UserError
from libra.policies.registry import ROUTER_ALIASES, Role, find_policy
from libra.system._usercode.loading import located

_ROUTER: Final = "heterogeneous_rollout.scheduling"


def value_at(document: Document, dotted: str) -> Any:
    """The value itself, no copy; None where there is none."""
    node: Any = document.tree
    for key in dotted.split("."):
        node = cast(Tree, node).get(key) if isinstance(node, dict) else None
    return node


def origin_at(document: Document, dotted: str) -> Origin:
    """See `Document.origin`."""
    return document.origin(tuple(dotted.split(".")))


def router_defaults(document: Document) -> dict[str, Any]:
    """The settings that the document's router has, with their defaults."""
    return defaults_of(document, "routing", f"{_ROUTER}.scheduler_type")


def defaults_of(document: Document, role: Role, kind_key: str) -> dict[str, Any]:
    """The settings of the policy that the document names at this key path, with their defaults."""
    kind = value_at(document, kind_key) or DEFAULT_KINDS[role]
    kind = located(str(kind), document.folder_of(tuple(kind_key.split("."))))
    try:
        config = find_policy(role, "load_balance" if kind in ROUTER_ALIASES else kind).config
    except UserError:
        return {}
    return {field.name: field.default for field in dataclasses.fields(config)}
