"""Checkpointing of policy state, through `state_dict` and `load_state_dict`.

The format is JSON, so that resuming or replaying executes no stored code. Containers that JSON lacks are
tagged, as in `{"tuple": [...]}`. Dicts are stored as key-value pairs to preserve integer keys.
"""

import json
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

import numpy as np

from libra.core.errors import PolicyError, UserError
from libra.policies.guard import described, name_of

STATE_FILE: Final = "policy_state.json"
"""The name of the policy state file, in a checkpoint and in the record of a run resumed from it."""

_SCALARS: Final = (type(None), bool, int, float, str)
_COLLECTIONS: Final[dict[str, type[Any]]] = {"tuple": tuple, "set": set, "frozenset": frozenset}


def has_state_dict(policy: object) -> bool:
    """Return whether a policy has state to checkpoint."""
    return hasattr(policy, "state_dict")


def save_states(policies: Mapping[str, Any], on_error: Callable[[PolicyError], None] | None = None) -> bytes:
    """Serialize the policies' states to JSON, keyed by role, or return b"" if none has state.

    Raises:
        PolicyError: If a state cannot be saved. If `on_error` is given, it receives the error instead, and
            that state is omitted.
    """
    states: dict[str, Any] = {}
    for role, policy in policies.items():
        try:
            if has_state_dict(policy):
                states[role] = _serialize_state(policy)
        except PolicyError as error:
            if on_error is None:
                raise
            on_error(error)
    return json.dumps(states).encode() + b"\n" if states else b""


def _serialize_state(policy: Any) -> Any:
    name = name_of(policy.__class__)
    if not hasattr(policy, "load_state_dict"):
        raise PolicyError(f"policy {name} has state_dict but no load_state_dict(self, state); add it")
    try:
        state = policy.state_dict()
    except (Exception, SystemExit) as error:
        raise PolicyError(
            f"policy {name} failed in state_dict: {described(error, policy.__module__)}; fix that"
        ) from error
    try:
        if not isinstance(state, dict):
            raise TypeError(f"state_dict() is a {type(state).__name__}; return a dict")
        encoded = _encoded(state, "state_dict()")
        json.dumps(encoded)  # Fails on huge integers and on arrays of long doubles.
    except Exception as error:
        raise PolicyError(f"policy {name} cannot be saved: {error}") from error
    return encoded


def load_states(policies: Mapping[str, Any], content: bytes, place: object) -> list[str]:
    """Restore the policies' saved states, and return the roles that were restored.

    Args:
        content: The contents of `STATE_FILE`, or empty if there is no such file.
        place: The file's location, for error messages.

    Raises:
        UserError: If the content is corrupt.
        PolicyError: If a policy's `load_state_dict` fails.
    """
    try:
        states = {role: _decoded(state) for role, state in json.loads(content or "{}").items()}
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise UserError(
            f"{place}: damaged ({error}); remove it to resume without the policies' state"
        ) from error
    restored = [role for role, policy in policies.items() if role in states and has_state_dict(policy)]
    for role in restored:
        policy = policies[role]
        try:
            policy.load_state_dict(states[role])
        except Exception as error:
            raise PolicyError(
                f"policy {name_of(policy.__class__)} failed in load_state_dict: "
                f"{described(error, policy.__module__)}; fix that, or remove {place} to resume without its state"
            ) from error
    return restored


def _encoded(value: Any, place: str) -> Any:
    if isinstance(value, np.generic):
        return _encoded(value.item(), place)  # pyright: ignore[reportUnknownMemberType]
    kind: Any = value.__class__
    if kind in _SCALARS:
        return value
    if kind is dict:
        pairs = [[_encoded(key, place), _encoded(item, f"{place}[{key!r}]")] for key, item in value.items()]
        return {"dict": pairs}
    if kind is np.ndarray and value.dtype.kind in "biuf":
        return {"array": value.ravel().tolist(), "dtype": value.dtype.name, "shape": value.shape}
    if kind not in (list, deque, *_COLLECTIONS.values()):
        raise TypeError(
            f"{place} holds a {kind.__name__}; convert it to numbers, strings, dicts, lists, tuples, sets, deques "
            "or numeric arrays, and back in load_state_dict"
        )
    items = [_encoded(item, place) for item in value]
    if kind is deque:
        return {"deque": items, "maxlen": value.maxlen}
    return items if kind is list else {kind.__name__: items}


def _decoded(stored: Any) -> Any:
    if stored.__class__ is list:
        return [_decoded(item) for item in stored]
    if stored.__class__ is not dict:
        return stored
    if "dict" in stored:
        return dict(_decoded(stored["dict"]))
    if "array" in stored:
        return np.array(stored["array"], stored["dtype"]).reshape(stored["shape"])
    if "deque" in stored:
        return deque(_decoded(stored["deque"]), stored["maxlen"])
    ((name, items),) = stored.items()
    return _COLLECTIONS[name](_decoded(items))
