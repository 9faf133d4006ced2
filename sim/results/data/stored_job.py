"""Reads the config that a run stored as the typed configs of a job.

The values were checked and derived when the run began, so neither is done again. A result therefore opens without
the job's files, and under rules that have since become stricter.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from functools import cache
from typing import TYPE_CHECKING, Any, cast, get_args, get_origin, get_type_hints
from weakref import WeakKeyDictionary

from libra.config.executor.block import ExecutorConfig
from libra.config.schema import ExperimentConfig
from libra.migrations.config import config_version, migrated
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.mix import MixWorkload
from libra.workloads.opening import WorkloadConfig

if TYPE_CHECKING:  # This loads pandas, which would delay error messages.
    from libra.record.reader import Run

_JOBS: WeakKeyDictionary[Run, ExperimentConfig] = WeakKeyDictionary()


def job_of(run: Run) -> ExperimentConfig:
    """Return the settings that the simulator and the executor share. A key that the run lacks has its default."""
    if run not in _JOBS:
        _JOBS[run] = _typed(ExperimentConfig, _tree(run))
    return _JOBS[run]


def executor_of(run: Run) -> ExecutorConfig:
    """Return a real run's `executor` settings. A simulation stores none, and so gives the defaults."""
    return _typed(ExecutorConfig, _tree(run).get("executor") or {})


def workload_of(run: Run, source: str = "") -> WorkloadConfig:
    """Return the run's workload, or that of its data source of this name."""
    workload = job_of(run).workload
    return workload.sources[source].workload if source and isinstance(workload, MixWorkload) else workload


def played_workload(workload: WorkloadConfig) -> WorkloadConfig:
    """Return the workload that the simulator plays, which a training job keeps under `simulated`."""
    return (workload.simulated or workload) if isinstance(workload, EnvironmentWorkload) else workload


def _tree(run: Run) -> dict[str, Any]:
    return migrated(run.config, config_version(run.manifest))


def _typed(kind: Any, value: Any) -> Any:
    """Convert plain data to `kind`, without running the checks of any config class."""
    if get_origin(kind) is tuple:
        return tuple(_typed(get_args(kind)[0], each) for each in value or ())
    if not isinstance(value, Mapping):
        return value
    given = cast(Mapping[str, Any], value)
    if get_origin(kind) is dict:
        return {name: _typed(get_args(kind)[1], each) for name, each in given.items()}
    configs: list[Any] = [each for each in (kind, *get_args(kind)) if dataclasses.is_dataclass(each)]
    if not configs:
        return given
    named = (each for each in configs if given.get("kind") in get_args(_hints(each).get("kind")))
    config = next(named, configs[0])
    built = object.__new__(config)
    for field in dataclasses.fields(config):
        object.__setattr__(built, field.name, _value_of(field, _hints(config)[field.name], given))
    return built


def _value_of(field: dataclasses.Field[Any], kind: Any, given: Mapping[str, Any]) -> Any:
    if field.name in given:
        return _typed(kind, given[field.name])
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    # The record of a benchmark has no job, so even its required sections are empty.
    return _typed(kind, {}) if field.default is dataclasses.MISSING else field.default


@cache
def _hints(config: type[Any]) -> dict[str, Any]:
    return get_type_hints(config)
