"""Extracts the numeric settings of a sweep's variants as DataFrame columns."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import nan
from typing import Any, Final

from libra.config.key_tree import dotted, leaves
from libra.job.policies.sections import SECTIONS, section_key
from libra.policies.registry import Role
from sim.results.data.job_differences import Config, own_roles
from sim.results.data.sweep_files import CellKey

_COLLISION_SUFFIX: Final = "_value"
"""The suffix for a column whose name collides with an axis or a metric."""
_NO_NUMBER: Final = ("None", "none")


@dataclass(frozen=True, slots=True)
class Setting:
    """A numeric config setting and its value in each sweep variant that has it.

    Attributes:
        key: The dotted key, as passed to `set=`.
        role: The kind of policy that the setting belongs to (such as routing), if any.
    """

    key: str
    role: Role | None
    values: Mapping[CellKey, float]

    @property
    def name(self) -> str:
        """The setting's dotted key, without the section prefix if it belongs to a policy."""
        return self.key.removeprefix(f"{section_key(self.role)}.") if self.role else self.key


def setting_columns(
    axes: Mapping[str, Sequence[str]], configs: Mapping[CellKey, Config | None], taken: Collection[str]
) -> dict[str, Setting]:
    """Return the numeric settings to add to a sweep's DataFrame, by column name.

    They are the numeric axes, the settings of user-defined policies, and any others that vary.

    Args:
        configs: Each variant's config, or None if it has no record yet.
        taken: The column names already in use.
    """
    values: dict[str, dict[CellKey, float]] = {}
    of_users: set[str] = set()
    for arm, config in configs.items():
        own = tuple(f"{section_key(role)}." for role in own_roles(config or {}))
        for key, value in _numbers(config or {}):
            values.setdefault(key, {})[arm] = value
            if key.startswith(own):
                of_users.add(key)
    kept = {key: each for key, each in values.items() if key in of_users or len(set(each.values())) > 1}
    for place, (axis, points) in enumerate(axes.items()):
        if numbers := _as_numbers(points):
            kept[axis] = {arm: numbers[arm[place]] for arm in configs}
    settings = [Setting(key, _role_of(key), each) for key, each in kept.items()]
    counts = Counter(each.name for each in settings)
    names = (each.name if counts[each.name] == 1 else each.key for each in settings)
    return {
        name + _COLLISION_SUFFIX * (name in taken): each for name, each in zip(names, settings, strict=True)
    }


def _numbers(config: Config) -> Iterator[tuple[str, float]]:
    for path, value in leaves(config, _is_section):
        if type(value) in (int, float) and path != ("seed",):
            yield dotted(path), float(value)


def _is_section(path: tuple[Any, ...], value: object) -> bool:
    return isinstance(value, dict) or path == ("heterogeneous_rollout", "instances")


def _as_numbers(points: Sequence[str]) -> dict[str, float]:
    """Return each axis value as a number, or {} unless the whole axis is numeric."""
    try:
        return {point: nan if point in _NO_NUMBER else float(point) for point in points}
    except ValueError:
        return {}


def _role_of(key: str) -> Role | None:
    for role in SECTIONS:
        if key.startswith(f"{section_key(role)}."):
            return role
    return None
