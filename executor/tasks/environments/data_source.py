"""Lookup of the dataset that a task comes from."""

from collections.abc import Mapping
from typing import Any

from executor.tasks.environments.base import Task
from executor.tasks.episodes import Episode
from libra.workloads.formats.trace import SOURCE_COLUMNS


def source_of(episode: Episode) -> str:
    """Return the source of a mix that an episode is from, or else its task's data source."""
    return episode.source or data_source_of(episode.task)


def data_source_of(task: Task) -> str:
    """Return the data source given in the task's dataset row, or else in its `meta`, or "" if none is."""
    # A program may pass its own task type to `TaskSource`.
    meta: Mapping[str, Any] = getattr(task, "meta", {})
    values: Any = meta.get("row", meta)
    names = (values.get(name) for name in SOURCE_COLUMNS) if isinstance(values, Mapping) else ()
    found = next((name for name in names if isinstance(name, str)), "")
    return found.strip().encode(errors="replace").decode()
