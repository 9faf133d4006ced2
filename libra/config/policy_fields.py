"""Lookup of a policy's config fields before the experiment config is validated."""

from dataclasses import Field, fields
from pathlib import Path
from typing import Any

from libra.config.schema import DEFAULT_KINDS
from libra.core.errors import UserError
from libra.policies.registry import ROUTER_ALIASES, Role, find_policy
from libra.usercode.loading import located


def policy_fields(role: Role, named: object, folder: Path) -> dict[str, Field[Any]]:
    """Return the config fields of the policy called `named`, or else of the role's default policy.

    An unknown policy has no fields.
    """
    kind = located(str(named or DEFAULT_KINDS[role]), folder)
    try:
        config = find_policy(role, "load_balance" if kind in ROUTER_ALIASES else kind).config
    except UserError:  # Validation reports an unknown policy later.
        return {}
    return {each.name: each for each in fields(config)}
