"""A check that a Libra router can run inside a verl job, used for both real and simulated jobs."""

from collections.abc import Iterator
from types import FunctionType
from typing import Any, Final, get_args

from libra.core.actions import Action
from libra.core.errors import UserError
from libra.policies.registry import PolicyEntry
from libra.usercode.digest import code_of, nested_code

_SUPPORTED_ACTIONS: Final = frozenset({"SubmitTurn", "SetTimer", "EvictTrajectory"})
_OPTIONAL: Final = {
    "AbortTurn": "its aborts have no effect, and a running turn moves only at the end of a chunk",
    "MigrateTrajectory": "its kv_transfer is false, and a trajectory that moves is prefilled again",
}
"""The actions that verl does not support but any router must tolerate losing, each with the consequence."""
_UNSUPPORTED_ACTIONS: Final = (
    frozenset(each.__name__ for each in get_args(Action)) - _SUPPORTED_ACTIONS - _OPTIONAL.keys()
)
_LIBRAS_POLICIES: Final = ("libra.policies.", "libra.methods.")
_SHARED_LOOP: Final = "libra.policies.routing.placement"
"""A module excluded from the scan, because it references `MigrateTrajectory` only to forward a router's action."""


def check_router(entry: PolicyEntry) -> list[str]:
    """Check that a router can run inside verl, which supports only some of Libra's actions.

    Returns:
        A warning for each unsupported action that the router uses but can work without, such as aborting a
            turn.

    Raises:
        UserError: If the router needs an unsupported action.
    """
    names = set(_names_in_libra(entry.policy)) | (code_of(entry.policy).names if entry.is_own else set[str]())
    if needed := sorted(names & _UNSUPPORTED_ACTIONS):
        raise UserError(
            f"uses {', '.join(needed)}, which a verl job cannot serve",
            place=entry.kind,
            fix=f"choose a router that needs only {', '.join(sorted(_SUPPORTED_ACTIONS))}",
        )
    return [
        f"verl cannot serve {name} of {entry.kind}: {why}" for name, why in _OPTIONAL.items() if name in names
    ]


def _names_in_libra(policy: type[Any]) -> Iterator[str]:
    """Yield the identifiers used by the built-in Libra classes and functions that a policy is based on.

    This complements `code_of`, which scans only the user's own code.
    """
    pending: list[Any] = list(policy.__mro__)
    seen: set[object] = set()
    while pending:
        item = pending.pop()
        if not isinstance(item, type | FunctionType) or item in seen:
            continue
        seen.add(item)
        if not item.__module__.startswith(_LIBRAS_POLICIES) or item.__module__ == _SHARED_LOOP:
            continue
        if isinstance(item, type):
            pending += [*item.__bases__, *vars(item).values()]
        else:
            names = [name for code in nested_code(item.__code__) for name in code.co_names]
            pending += [item.__globals__.get(name) for name in names]
            yield from names
