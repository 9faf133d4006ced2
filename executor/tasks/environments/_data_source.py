"""Reads which data set a task comes from."""

from collections.abc import Mapping
from typing import Any

from executor.tasks.environments.base import Task
from libra.workloads.formats.trace import SOURCE_COLUMNS


def data_source_of(task: Task) -> str:
    """Return the data source that a task's row, or else its `meta`, names; "" if it names none."""
    meta: Mapping[str, Any] = getattr(task, "meta", {})  # A program may give `TaskSource` tasks of its own.
    values: Any = meta.get("row", meta)
    names = (values.get(name) for name in SOURCE_COLUMNS) if isinstance(values, Mapping) else ()
    found = next((name for name in names if isinstance(name, str)), "")
    return found.strip().encode(errors="replace").decode()
