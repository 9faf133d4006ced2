"""Access to a plain config tree by dotted key."""

from typing import Any, TypeAlias, cast

Tree: TypeAlias = dict[str, Any]


def value_of(config: Any, key: str) -> Any:
    """Return the value at a dotted key, or None if it is absent."""
    for name in key.split("."):
        config = cast(Tree, config).get(name) if isinstance(config, dict) else None
    return config


def section_of(config: Tree, key: str) -> tuple[Tree, str]:
    """Return the section that holds a dotted key, and the key's last name.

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
