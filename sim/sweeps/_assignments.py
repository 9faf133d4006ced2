"""Lets `--set` (in Python: `set=`) win over the points of a sweep, as it does with `executor run --cell`."""

from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Any

from libra.config._key_tree import dotted, leaves
from libra.config.document import Document, KeyPath, apply_overrides
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError

Points = Mapping[str, Mapping[str, Mapping[str, Any]]]
"""The overrides of each point of each axis."""


def assignments(base: Document) -> dict[str, Any]:
    """Return the values that the caller assigned, by key. A mapping counts by its single values."""
    return _given_by(base, ("--set", "set="))


def assign(document: Document, base: Document, values: Mapping[str, Any]) -> list[str]:
    """Put back the assigned values that points have replaced, and return their keys."""
    replaced = [key for key, value in values.items() if value_at(document, key) != value]
    for key in replaced:
        apply_overrides(document, {key: values[key]}, origin_at(base, key))
    return replaced


def assignment_warnings(base: Document, points: Points) -> Iterator[str]:
    """Yield a line for each key that both a point and the caller give.

    Raises UserError where an assignment would leave two points of an axis the same.
    """
    assigned, exported = assignments(base), _given_by(base, ("$",))
    for axis, named in points.items() if assigned or exported else ():
        documents = {name: base.copy() for name in named}
        for name, document in documents.items():
            apply_overrides(document, named[name], f"{axis}={name}")
        for key, value in exported.items():
            if any(value_at(document, key) != value for document in documents.values()):
                yield f"{origin_at(base, key)}: points of the axis {axis} replace {key}; use --set to override them"
        before = {name: document.copy().tree for name, document in documents.items()}
        keys = {name: assign(document, base, assigned) for name, document in documents.items()}
        for first, second in combinations(named, 2) if any(keys.values()) else ():
            if before[first] != before[second] and documents[first].tree == documents[second].tree:
                key = [*keys[first], *keys[second]][0]
                raise UserError(
                    f"{origin_at(base, key)}: {key} is what tells {axis}={first} from {axis}={second}; leave it "
                    f"out, or remove the axis {axis} from sweep.axes"
                )
        for key in dict.fromkeys(key for own in keys.values() for key in own):
            names = ", ".join(name for name, own in keys.items() if key in own)
            yield f"{origin_at(base, key)}: overrides {key} in these points of the axis {axis}: {names}"


def _given_by(base: Document, origins: tuple[str, ...]) -> dict[str, Any]:
    values = {dotted(path): value for path, value in leaves(base.tree, _has_plain_keys)}
    return {
        key: value
        for key, value in values.items()
        if key != "seed" and origin_at(base, key).startswith(origins)
    }


def _has_plain_keys(path: KeyPath, value: Any) -> bool:
    return isinstance(value, dict) and not any("." in str(name) for name in value)
