"""Lookup of the dataset that a task comes from."""

from collections.abc import Mapping
from typing import Any

from executor.tasks.environments.base import Task
from executor.tasks.episodes import Episode
from libra.workloads.formats.trace import SOURCE_COLUMNS


def source_of(episode: Episode) -> str:
    """Return the name of an episode's data source: from the job's config if it has several, else from the task."""
    return episode.source or data_source_of(episode.task)


def data_source_of(task: Task) -> str:
    """Return the data source name in the task's dataset row or, without a row, in its `meta`, or "" if absent."""
    # A program may pass its own task type to `TaskSource`.
    meta: Mapping[str, Any] = getattr(task, "meta", {})
    values: Any = meta.get("row", meta)
    names = (values.get(name) for name in SOURCE_COLUMNS) if isinstance(values, Mapping) else ()
    found = next((name for name in names if isinstance(name, str)), "")
    return found.strip().encode(errors="replace").decode()
