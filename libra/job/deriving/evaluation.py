"""Finds a job's held-out data, and derives how much work its evaluations are."""

from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from libra.config.executor.block import EvaluationConfig
from libra.config.tasks.questions import CompareConfig, LookupConfig
from libra.config.tasks.registry import PLACE, merged
from libra.core.errors import UserError
from libra.job.spec import Spec
from libra.system.tables.folders import data_files, held_out_path

EVALUATION: Final = ("executor", "evaluation")


def training_data(spec: Spec) -> Path | None:
    """Return the path of the task's data, or None if it names none."""
    name = spec.environment and spec.environment.environment.get("data_path")
    return spec.document.folder_of((*PLACE, "data_path")) / name if name and isinstance(name, str) else None


def held_out_data(spec: Spec, config: EvaluationConfig) -> Path | None:
    """Return the file, folder or glob pattern of the evaluations' data, or None. May raise UserError."""
    if config.data_path:
        path = spec.document.folder_of((*EVALUATION, "data_path")) / config.data_path
        return held_out_path(path) or path
    return held_out_path(path) if (path := training_data(spec)) else None


def num_evaluation_tasks(spec: Spec, config: EvaluationConfig) -> int:
    """Return how many tasks an evaluation plays, or 0 if neither the data nor `max_tasks` says."""
    available = 0
    with suppress(UserError, OSError):  # A real run reports it when it loads the tasks.
        if path := held_out_data(spec, config):
            available = sum(_num_rows(file.absolute(), file.stat().st_ctime_ns) for file in data_files(path))
        elif spec.environment and not (spec.needs_data or training_data(spec)):
            available = _num_generated(spec, merged(spec.environment.environment, config.environment))
    return min(filter(None, (config.max_tasks, available)), default=0)


def _num_generated(spec: Spec, settings: Mapping[str, Any]) -> int:
    name = "num_test_tasks" if isinstance(spec.task, CompareConfig | LookupConfig) else "num_tasks"
    count = settings.get(name, getattr(spec.task, name, 0)) if spec.task else 0
    return count if type(count) is int and count > 0 else 0


@lru_cache(maxsize=32)
def _num_rows(file: Path, changed_ns: int) -> int:
    """Count a data file's rows. `changed_ns` only keeps the cache from answering for an edited file."""
    from libra.system.tables.reader import TableFile  # Arrow is slow to import.

    return sum(1 for _ in TableFile(file).records(decode=False, columns=()))
