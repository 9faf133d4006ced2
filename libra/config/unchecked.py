"""Looks into a document that is not validated yet. What is malformed counts as absent: validation names it later."""

import dataclasses
from typing import Any, cast

from libra.config._sources.env_table import ROUTER
from libra.config.document import Document, Tree
from libra.config.schema import DEFAULT_KINDS
from libra.core.errors import UserError
from libra.policies.registry import ROUTER_ALIASES, find_policy
from libra.system._usercode.loading import located


def value_at(document: Document, dotted: str) -> Any:
    """The value itself, no copy; None where there is none."""
    node: Any = document.tree
    for key in dotted.split("."):
        node = cast(Tree, node).get(key) if isinstance(node, dict) else None
    return node


def origin_at(document: Document, dotted: str) -> str:
    """See `Document.origin`."""
    return document.origin(tuple(dotted.split(".")))


def router_defaults(document: Document) -> dict[str, Any]:
    """The settings that the document's router has, with their defaults."""
    kind = value_at(document, f"{ROUTER}.scheduler_type") or DEFAULT_KINDS["routing"]
    kind = located(str(kind), document.folder_of((*ROUTER.split("."), "scheduler_type")))
    try:
        config = find_policy("routing", "load_balance" if kind in ROUTER_ALIASES else kind).config
    except UserError:
        return {}
    return {field.name: field.default for field in dataclasses.fields(config)}
