"""Access to a plain config dict by dotted key, and the types that describe an upgrade between config versions."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias, cast

Tree: TypeAlias = dict[str, Any]


def value_of(config: Any, key: str) -> Any:
    """Return the value at a dotted key, or None if it is absent."""
    for name in key.split("."):
        config = cast(Tree, config).get(name) if isinstance(config, dict) else None
    return config


def section_of(config: Tree, key: str) -> tuple[Tree, str]:
    """Return the section that holds a dotted key, and the key's last component.

    If the config has no such section, the result is an empty one that is not part of the config.
    """
    path, _, name = key.rpartition(".")
    section = value_of(config, path) if path else config
    return cast(Tree, section) if isinstance(section, dict) else {}, name


def drop(config: Tree, key: str) -> Any:
    """Remove a dotted key, and return its value or None."""
    section, name = section_of(config, key)
    return section.pop(name, None)


def put(config: Tree, key: str, value: Any) -> None:
    """Set a dotted key, and add the sections that it needs."""
    *parents, name = key.split(".")
    for parent in parents:
        config[parent] = config.get(parent) or {}
        config = config[parent]
    config[name] = value


@dataclass(frozen=True, slots=True)
class OldDefault:
    """A config key's default in an earlier release, or the value that matches behavior before the key existed.

    It is written into a stored config that lacks the key.

    Attributes:
        use: Where the old value is used. A replay uses all three kinds.

            - `kept`: It decides what a run learns, so a resumed run keeps its stored value unless the job sets
              the key.
            - `replayed`: It changes only speed or safety, so a resumed run gets the current default.
            - `estimate`: It belongs to the cost model, so calibration and validation also get the current default.
        applies: Returns whether the default applies to a stored config, such as one with a given policy or task.
    """

    key: str
    value: Any
    use: Literal["kept", "replayed", "estimate"]
    applies: Callable[[Tree], bool] = lambda config: True


@dataclass(frozen=True, slots=True)
class Step:
    """The changes that upgrade a stored config by one version.

    Attributes:
        retired: The keys that no longer exist.
        convert: Makes any other change in place, such as renaming a key. It runs first.
    """

    defaults: tuple[OldDefault, ...] = ()
    retired: tuple[str, ...] = ()
    convert: Callable[[Tree], None] = lambda config: None
