"""Lookup and validation of a built-in task's settings, by its `kind`."""

import dataclasses
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, TypeAlias

from libra.config.reading.tree import Document, KeyPath
from libra.config.tasks.agent import AgentConfig
from libra.config.tasks.coding import CodeAgentConfig, R2EGymConfig
from libra.config.tasks.questions import (
    ArithmeticConfig,
    CipherConfig,
    CompareConfig,
    DapoMathConfig,
    DatasetConfig,
    Gsm8kConfig,
    LookupConfig,
    SearchR1Config,
)
from libra.config.validate import validate
from libra.core.errors import UserError
from libra.workloads.environment import EnvironmentWorkload

TaskConfig: TypeAlias = (
    AgentConfig
    | ArithmeticConfig
    | CipherConfig
    | CodeAgentConfig
    | CompareConfig
    | DapoMathConfig
    | DatasetConfig
    | Gsm8kConfig
    | LookupConfig
    | R2EGymConfig
    | SearchR1Config
)

TASK_CONFIGS: Final[dict[str, type[TaskConfig]]] = {
    "agent": AgentConfig,
    "arithmetic": ArithmeticConfig,
    "cipher": CipherConfig,
    "code_agent": CodeAgentConfig,
    "compare": CompareConfig,
    "dapo_math": DapoMathConfig,
    "dataset": DatasetConfig,
    "gsm8k": Gsm8kConfig,
    "lookup": LookupConfig,
    "r2e_gym": R2EGymConfig,
    "search_r1": SearchR1Config,
}

PLACE: Final[KeyPath] = ("workload", "environment")
"""The key path of the task's section in a job."""


def task_config(settings: Mapping[str, Any], document: Document, place: KeyPath = PLACE) -> TaskConfig:
    """Validate the settings of the built-in task that `settings["kind"]` names.

    A nested section such as `sandbox` takes omitted keys from this task's defaults, not from the section's class.

    Raises:
        UserError: If a key is unknown or a value is invalid.
    """
    own = dict(settings)
    config = TASK_CONFIGS[own.pop("kind")]
    for field in dataclasses.fields(config):
        if isinstance(own.get(field.name), dict) and callable(field.default_factory):
            section = field.default_factory()
            if dataclasses.is_dataclass(section) and not isinstance(section, type):
                own[field.name] = dataclasses.asdict(section) | own[field.name]
    return validate(config, own, document, place)


def merged(base: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return a task's settings with `overrides`, such as those for evaluation, merged in recursively."""
    found = dict(base)
    for key, value in overrides.items():
        is_nested = isinstance(value, dict) and isinstance(base.get(key), dict)
        found[key] = merged(base[key], overrides[key]) if is_nested else value
    return found


def stored_task(workload: object) -> TaskConfig | None:
    """Return the built-in task settings in a run's saved workload, or None if they are absent or invalid."""
    settings = workload.environment if isinstance(workload, EnvironmentWorkload) else {}
    with suppress(UserError):
        return task_config(settings, Document()) if settings.get("kind") in TASK_CONFIGS else None
    return None


def missing_input(task: TaskConfig) -> tuple[str, str] | None:
    """Return (key, reason) for an unset task setting that only a real run needs, or None if none is missing."""
    match task:
        case AgentConfig(function="", command=""):
            return "function", "set either function (such as agent.py:run) or command"
        case R2EGymConfig(data_path="") if task.backend != "local":
            return "data_path", f"{task.backend} runs the images that a data set names"
        case SearchR1Config(backend="fts5", corpus_path="") if task.data_path:
            return "corpus_path", "the synthetic corpus does not answer the questions of data_path"
        case SearchR1Config(backend="searxng") if not task.searxng.url:
            return "searxng.url", "name the server, such as http://searxng-host:8080"
        case _:
            return None


def lacks_data(task: TaskConfig | None) -> bool:
    """Return whether a task that expects a dataset has no `data_path`, and so would generate toy problems."""
    has_data_set = isinstance(
        task, CodeAgentConfig | DapoMathConfig | Gsm8kConfig | R2EGymConfig | SearchR1Config
    )
    return has_data_set and not task.data_path


def asks_for_generated_tasks(settings: Mapping[str, Any]) -> bool:
    """Return whether a task's settings ask for generated toy problems, with a key such as `num_tasks`."""
    return not settings.keys().isdisjoint(("num_tasks", "made", "task_seed"))
