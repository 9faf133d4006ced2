"""Resolves user-supplied names to a sweep's variants and metrics."""

import dataclasses
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from numbers import Real
from pathlib import PurePath
from typing import Any, TypeAlias, cast

from libra.core.errors import UserError
from libra.results.arguments import refuse

Arm: TypeAlias = Mapping[str, Any] | str | int | float | type | tuple[Any, Any]
"""A selector for a sweep variant: a mapping from axes to values, or a value on one axis. A value is given as
itself, by name, as a policy class, or as `(class, settings)`.
"""


def name_of(point: Any) -> str | None:
    """Return the name that a sweep uses for an axis value or policy, or None if its type is unsupported."""
    if isinstance(point, type):
        return point.__name__
    if isinstance(point, tuple) and len(pair := cast(tuple[Any, ...], point)) == 2:
        kind, settings = pair
        if dataclasses.is_dataclass(settings) and not isinstance(settings, type):
            settings = dataclasses.asdict(settings)
        if isinstance(kind, type | str) and isinstance(settings, Mapping):
            words = (f"{key}={value}" for key, value in cast(Mapping[str, Any], settings).items())
            return " ".join([str(name_of(kind)).rpartition(":")[2], *words])
    if isinstance(point, bool):
        return str(point).lower()
    return str(point) if isinstance(point, str | Real) else None


def points_of(arm: Any, axes: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Convert a user's choice of sweep variant to `{axis: value name}`, or None to {}.

    Args:
        arm: A value on one axis, a policy class, or a mapping from axes to values.

    Raises:
        UserError: If `arm` matches no value, or several.
    """
    if arm is None:
        return {}
    if isinstance(arm, Mapping):
        given = cast(Mapping[str, Any], arm)
        return {axis: _point_on(axis, point, axes) for axis, point in given.items()}
    if type(arm).__module__.startswith("matplotlib.axes"):  # Importing matplotlib would slow every sweep.
        refuse("point", arm, "give matplotlib's axes as ax=")
    found = [{axis: name} for axis, names in axes.items() for name in _matches(arm, names)]
    if len(found) > 1:
        refuse("point", arm, f"several points fit, so give {' or '.join(map(str, found))}")
    if found:
        return found[0]
    if isinstance(arm, str) and "=" in arm:  # The `axis=value` form, as in cell names and warnings.
        parts = (part.strip().partition("=") for part in arm.split(","))
        return points_of({axis: name for axis, _, name in parts}, axes)
    if isinstance(arm, str | PurePath) and PurePath(arm).suffix in (".png", ".pdf", ".svg"):
        refuse("point", arm, f"a plot returns its figure, so save it by .savefig({str(arm)!r})")
    refuse("point", arm, f"give a point's name, or a mapping of axes to points; {_listed(axes)}")


def _point_on(axis: str, point: Any, axes: Mapping[str, Sequence[str]]) -> str:
    found = _matches(point, axes.get(axis, ()))
    if len(found) != 1:
        raise UserError(f"no point {axis}={name_of(point) or type(point).__name__}", fix=_listed(axes))
    return found[0]


def _matches(point: Any, names: Sequence[str]) -> list[str]:
    """Return the sweep axis values in `names` that `point` refers to.

    An exact match wins. Otherwise a policy name matches every value of the form `policy key=value`.
    """
    name = name_of(point)
    if name is None:
        return []
    exact = [each for each in (name, str(point), name.rpartition(":")[2]) if each in names]
    return exact[:1] or [each for each in names if each.startswith(f"{name} ") and "=" in each]


def meant_metric(name: str, known: Sequence[str]) -> str:
    """Return a "did you mean" hint for an unknown metric name."""
    listed = "the result's .metrics has all names, and `libra list metrics` explains them"
    word = "tokens_per_s" if "throughput" in name.lower() else name.lower()
    similar = [each for each in known if word in each] or get_close_matches(word, known, n=1)
    if not similar:
        return listed
    return f"did you mean {' or '.join(similar[:3])}? Otherwise, {listed}"


def _listed(axes: Mapping[str, Sequence[str]]) -> str:
    return f"the sweep has { {axis: list(points) for axis, points in axes.items()} }"
