"""Finds a column by name. Letter case, spaces, hyphens and underscores make no difference."""

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Any, cast

_MAX_NAMES_SHOWN = 12


@lru_cache(maxsize=4096)
def folded(name: str) -> str:
    """Return the form in which names are compared."""
    return re.sub(r"[\s_-]+", "", name.casefold())


def find_name(name: str, names: Collection[str]) -> str | None:
    """Return `name` as `names` spells it. An exact match wins, and otherwise the first."""
    if name in names:
        return name
    return _spellings(tuple(names)).get(folded(name))


@lru_cache(maxsize=256)
def _spellings(names: tuple[str, ...]) -> dict[str, str]:
    """Return the first name of each folded form. The rows of a file mostly have the same names."""
    return {folded(name): name for name in reversed(names)}


def top_name(path: str, names: Collection[str]) -> str | None:
    """Return the column that is `path`, or that holds it, as `usage` holds `usage.prompt_tokens`."""
    return find_name(path, names) or find_name(path.partition(".")[0], names)


def value_at(record: Any, path: str) -> Any:
    """Return a record's value at a name or a dotted path, or None."""
    if not isinstance(record, dict):
        return None
    values = cast(dict[str, Any], record)
    if (name := find_name(path, values)) is not None:
        return values[name]
    first, dot, rest = path.partition(".")
    return value_at(value_at(values, first), rest) if dot else None


def items_of(value: Any) -> list[Any]:
    """Return a list as it is, and anything else as an empty list."""
    return cast(list[Any], value) if isinstance(value, list) else []


def listed(names: Collection[str]) -> str:
    """List the first few names on one line."""
    shown = [name if name.isprintable() and len(name) <= 40 else repr(name[:40]) for name in names]
    more = len(shown) - _MAX_NAMES_SHOWN
    return ", ".join(shown[:_MAX_NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "") or "none"
