"""Lookup of the dataset that a task comes from."""

from collections.abc import Mapping
from typing import Any

from executor.tasks.environments.base import Task
from libra.workloads.formats.trace import SOURCE_COLUMNS


def data_source_of(task: Task) -> str:
    """Return the data source given in the task's dataset row, or else in its `meta`, or "" if none is."""
    # A program may pass its own task type to `TaskSource`.
    meta: Mapping[str, Any] = getattr(task, "meta", {})
    values: Any = meta.get("row", meta)
    names = (values.get(name) for name in SOURCE_COLUMNS) if isinstance(values, Mapping) else ()
    found = next((name for name in names if isinstance(name, str)), "")
    return found.strip().encode(errors="replace").decode()
