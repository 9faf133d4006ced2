"""Parsing of a `sweep:` block's axes and their points.

The simulator runs every combination of points, and the executor runs one.
"""

from pathlib import Path
from typing import Any, Final, cast
from urllib.parse import quote, unquote

from libra.config.document import apply_overrides
from libra.config.reading.tree import Document
from libra.config.validate import nearest_hint
from libra.core.errors import UserError
from libra.job.choices import point_origin
from libra.job.policies.sections import inherit_settings, kind_key, section_key
from libra.policies.registry import Role

_NOT_AN_AXIS = frozenset({"seed", "sweep"})
"""The keys that a sweep axis cannot set. The sweep sets the seed itself, and sweeps cannot be nested."""

_ROLES_OF_AXES: Final[dict[str, Role]] = {
    "router": "routing",
    "routers": "routing",
    "policy": "routing",
    "routing": "routing",
    "admission": "admission",
    "training": "training",
}
"""Maps common sweep axis names to policy roles, to suggest the right key if such an axis is given a plain list."""


def points_of(axis: str, given: Any, document: Document) -> dict[str, dict[str, Any]]:
    """Return the config overrides for each point of a sweep axis, by point name.

    Raises:
        UserError: If the axis is malformed.
    """
    place = f"{document.origin(('sweep', 'axes', axis))}: sweep.axes.{axis}"
    if isinstance(given, list):
        if role := _ROLES_OF_AXES.get(axis):
            key = f"{section_key(role)}.{kind_key(role)}"
            raise UserError(f"{place}: an axis with a list of values is named by its key; write {key}")
        values = cast(list[Any], given)
        points = {value_name(value): {axis: value} for value in values}
        if len(points) != len(values):
            raise UserError(f"{place}: a value is listed twice; list each once")
    elif isinstance(given, dict):
        points = {}
        for name, overrides in cast(dict[Any, Any], given).items():
            if not isinstance(overrides, dict):
                raise UserError(
                    f"{place}.{name}: a point is a mapping of key paths to values, {{}} for the experiment as it is; "
                    "null drops a point of the base_config, which has none of this name"
                    if overrides is None
                    else f"{place}.{name}: a point is a mapping of key paths to values"
                )
            points[str(name)] = {str(key): value for key, value in cast(dict[Any, Any], overrides).items()}
    else:
        raise UserError(f"{place}: give a list of values, or a mapping of named points")
    if not points:
        raise UserError(f"{place}: the axis has no points, so the grid is empty; name at least one")
    for overrides in points.values():
        for key in overrides:
            if key.partition(".")[0] in _NOT_AN_AXIS:
                raise UserError(f"{place}: {key} cannot be an axis; seeds are listed in sweep.seeds")
    return points


def value_name(value: Any) -> str:
    """Return the name of a sweep point that is given as a plain value."""
    return str(value) if isinstance(value, (int, float, str, bool)) else repr(value)


def select_cell(document: Document, cell: str) -> list[str]:
    """Edit the config in place to run one combination of a sweep's axis values.

    Args:
        cell: The combination as a percent-encoded `axis=point,...,seed=0`, or the path of a folder with that
            name. The seed is optional.

    Returns:
        The keys of the policy settings that were carried over from the base experiment.

    Raises:
        UserError: If `cell` is not in the sweep.
    """
    place, axes = f"--cell {cell}", document.section(("sweep", "axes")).tree
    if not axes:
        raise UserError(
            f"{place}: {document.source} has no sweep.axes; name the sweep's file, or leave out --cell"
        )
    pairs = [part.partition("=") for part in Path(cell).name.split(",")]
    chosen = {unquote(axis): unquote(point) for axis, _, point in pairs}
    if len(chosen) != len(pairs) or chosen.keys() - {"seed"} != axes.keys():
        form = ",".join(f"{quote(axis, safe='')}=POINT" for axis in axes)
        raise UserError(f"{place}: name one point of each axis, as in {form}, or give a cell's folder")
    base = document.copy()
    for axis, given in axes.items():
        points, name = points_of(axis, given, document), chosen[axis]
        if name not in points:
            raise UserError(f"{place}: {name} is not a point of {axis}{nearest_hint(name, list(points))}")
        apply_overrides(document, points[name], point_origin(document, axis, name))
    inherited = inherit_settings(document, base)
    if (seed := chosen.get("seed")) is not None:
        if not seed.isdecimal():
            raise UserError(f"{place}: the seed must be a whole number of at least 0, not {seed!r}")
        document.replace("seed", int(seed), "--cell")
    return inherited
