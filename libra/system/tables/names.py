"""Column lookup by name, ignoring case, spaces, hyphens and underscores."""

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Any, cast

_MAX_NAMES_SHOWN = 12


@lru_cache(maxsize=4096)
def folded(name: str) -> str:
    """Normalize a column name for comparison, ignoring case, spaces, hyphens and underscores."""
    return re.sub(r"[\s_-]+", "", name.casefold())


def find_name(name: str, names: Collection[str]) -> str | None:
    """Return `name` if it is in `names`, else the first match ignoring case and separators, or None."""
    if name in names:
        return name
    return _spellings(tuple(names)).get(folded(name))


@lru_cache(maxsize=256)
def _spellings(names: tuple[str, ...]) -> dict[str, str]:
    """Map each normalized name to its first spelling. This is cached because rows mostly share keys."""
    return {folded(name): name for name in reversed(names)}


def top_name(path: str, names: Collection[str]) -> str | None:
    """Return the top-level column for a dotted path, such as `usage` for `usage.prompt_tokens`."""
    return find_name(path, names) or find_name(path.partition(".")[0], names)


def value_at(record: Any, path: str) -> Any:
    """Return a record's value for a key or dotted path, or None if it is missing."""
    if not isinstance(record, dict):
        return None
    values = cast(dict[str, Any], record)
    name, rest = (path, None) if path in values else _first_key(path, tuple(values))
    if name is None:
        return None
    return values[name] if rest is None else value_at(values[name], rest)


@lru_cache(maxsize=1024)
def _first_key(path: str, names: tuple[str, ...]) -> tuple[str | None, str | None]:
    """Return the name that a path starts with and the rest of the path, each None if there is none."""
    first, dot, rest = path.partition(".")
    name = find_name(path, names)
    return (find_name(first, names), rest) if name is None and dot else (name, None)


def items_of(value: Any) -> list[Any]:
    """Return `value` if it is a list, otherwise an empty list."""
    return cast(list[Any], value) if isinstance(value, list) else []


def listed(names: Collection[str]) -> str:
    """Format the first few names as a comma-separated line for an error message."""
    shown = [name if name.isprintable() and len(name) <= 40 else repr(name[:40]) for name in names]
    more = len(shown) - _MAX_NAMES_SHOWN
    return ", ".join(shown[:_MAX_NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "") or "none"
