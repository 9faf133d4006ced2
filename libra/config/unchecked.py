"""Looks into a document that is not validated yet. What is malformed counts as absent: validation names it later."""

from typing import Any, Final, cast

from libra.config._policy_fields import policy_fields
from libra.config._reading.origin import Origin
from libra.config.document import Document, Tree
from libra.policies.registry import Role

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
    folder = document.folder_of(tuple(kind_key.split(".")))
    fields = policy_fields(role, value_at(document, kind_key), folder)
    return {name: field.default for name, field in fields.items()}
