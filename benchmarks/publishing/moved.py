"""Lists the figures in which two results of one study differ."""

from collections.abc import Iterator, Mapping
from typing import Final

from benchmarks.publishing.store import Result, Table

_ABSENT: Final = "nothing"


def moved_figures(before: Result | None, after: Result) -> list[str]:
    """Return a line for each value and each row that differs, under the key by which pages mark it."""
    if before is None:
        return [f"{after.name}: is new"]
    lines = list(_moved(before.values, after.values))
    for name in {**before.tables, **after.tables}:
        rows = _moved(_rows(before.tables.get(name, [])), _rows(after.tables.get(name, [])))
        lines += [f"{name}, {line}" for line in rows]
    return [f"{after.name}.{line}" for line in lines]


def _rows(table: Table) -> dict[str, str]:
    """Return each row by its first cell, so that a new row moves no other. Repeated first cells are numbered."""
    found: dict[str, str] = {}
    seen: list[str] = []
    for first, *others in table:
        seen.append(first)
        count = seen.count(first)
        found[first if count == 1 else f"{first} ({count})"] = " | ".join(others)
    return found


def _moved(before: Mapping[str, str], after: Mapping[str, str]) -> Iterator[str]:
    for key in {**before, **after}:
        old, new = before.get(key, _ABSENT), after.get(key, _ABSENT)
        if old != new:
            yield f"{key}: {old} -> {new}"
