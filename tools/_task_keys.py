"""Writes the keys of the built-in tasks as data, from which the simulator checks a job without importing them."""

from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from types import NoneType, UnionType
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import yaml

from libra.config._findings.key_effects import PRICED, TASK

_HEADER: Final = (
    "# Written by `python -m tools.references` from the config classes in executor/tasks. Do not edit.\n"
)
_REQUIRED: Final[Mapping[str, Mapping[str, Any]]] = {"agent": {"command": "true"}}
"""The settings without which a task's config is invalid."""


def task_keys(configs: Mapping[str, type[Any]]) -> str:
    """Return the content of the file that `libra.config._runnable.task_keys` reads."""
    tasks = {kind: _block(config(**_REQUIRED.get(kind, {})), TASK) for kind, config in configs.items()}
    return _HEADER + yaml.safe_dump(tasks, sort_keys=False, default_flow_style=None, width=90)


def _block(defaults: Any, section: str) -> dict[str, Any]:
    hints, block = get_type_hints(type(defaults)), dict[str, Any]()
    for name in (each.name for each in fields(defaults)):
        hint, key = hints[name], f"{section}.{name}"
        if is_dataclass(hint):
            block[name] = _block(getattr(defaults, name), key)
        elif get_origin(hint) is Literal:
            block[name] = list(get_args(hint))
        elif key in PRICED and hint in (int, float):
            block[name] = _type_name(hint) + _lower_bound(defaults, name)
        else:
            block[name] = _type_name(hint)
    return block


def _type_name(hint: Any) -> str:
    if isinstance(hint, UnionType):
        return " | ".join(map(_type_name, get_args(hint)))
    if hint is NoneType:
        return "None"
    name = (get_origin(hint) or hint).__name__
    return "list" if name == "tuple" else name


def _lower_bound(defaults: Any, name: str) -> str:
    """Find out whether the config rejects zero or negative values of a number that the simulator uses."""
    for value, bound in ((0, " > 0"), (-1, " >= 0")):
        try:
            replace(defaults, **{name: value})
        except ValueError:
            return bound
    return ""
