"""Loads the held-out tasks, using a second instance of the run's environment with different data."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

from executor.tasks.environments.base import Environment, Task
from executor.tasks.environments.registry import BUILT_IN, PLACE, EnvironmentEntry, find_environment
from executor.tasks.prompts.oversized import most_characters
from libra.config.executor.block import EvaluationConfig
from libra.config.reading.tree import Document
from libra.config.tasks.registry import merged
from libra.core.errors import Key, UserError
from libra.core.streams import stream
from libra.migrations.run_folder import Sampling
from libra.system.tables.folders import data_files, held_out_path, split_notes

_BLOCK: Final = ("executor", "evaluation")


@dataclass(frozen=True)
class HeldOut:
    """The evaluation tasks and their environment.

    Attributes:
        source: A description of the tasks' origin.
        num_overlapping: How many are also training tasks.
        config: The evaluation environment's config, or None if unknown.
    """

    environment: Environment
    tasks: Sequence[Task]
    source: str
    num_overlapping: int
    config: Any = field(default=None, compare=False, repr=False)

    @property
    def baseline_reward(self) -> float | None:
        """The best mean reward achievable without reading the question, if the environment knows it."""
        method = getattr(self.environment, "baseline_reward", None)
        return cast(float, method(self.tasks)) if callable(method) else None


@dataclass(frozen=True)
class Splits:
    """A run's held-out tasks, with notes on its data splits.

    Attributes:
        held_out: None if evaluation is off.
        notes: Messages for the user about the training and evaluation data.
    """

    held_out: HeldOut | None = None
    notes: tuple[str, ...] = ()
    _draw: "Callable[[Sampling], Splits] | None" = field(default=None, compare=False, repr=False)

    def drawn_by(self, sampling: Sampling) -> "Splits":
        """Return the splits with the held-out tasks chosen by `sampling`, the run's task selection rules."""
        return self._draw(sampling) if self._draw else self


def load_splits(
    settings: Mapping[str, Any], document: Document, training: Environment, config: EvaluationConfig
) -> Splits:
    """Load the held-out tasks for the `training` environment, built from `settings`. Raises UserError."""
    entry = find_environment(settings, document)
    path = getattr(entry.config, "data_path", "")
    notes = split_notes(Path(path)) if path and entry.kind in BUILT_IN else []
    if getattr(entry.config, "split", "") == "test":
        notes.append("warning: training on the test split (workload.environment.split)")
    if not config.is_on:
        return Splits(None, tuple(notes))
    try:
        whole, trained = _load(_with_overrides(settings, document, config), document, training, config)
    except UserError as error:
        raise UserError(error, key="executor.evaluation") from error
    every_row = getattr(whole.environment, "tasks_with_repeats", None)
    rows = every_row() if every_row else None
    has_repeats = rows is not None and len(rows) != len(whole.environment.tasks)
    draw = partial(_drawn, whole, rows if has_repeats else None, trained, notes, config)
    return replace(draw(Sampling()), _draw=draw)


def _drawn(
    whole: HeldOut,
    rows: Sequence[Task] | None,
    trained: set[str],
    notes: list[str],
    config: EvaluationConfig,
    sampling: Sampling,
) -> Splits:
    """Return the splits with a selection of `whole`'s tasks: at most `config.max_tasks`, or all if that is 0.

    Args:
        rows: A task for each evaluation row, if some rows repeat a question.
    """
    tasks, notes = whole.tasks, [*notes]
    # Greedy sampling would give a repeated row the same answer.
    if (
        rows is not None
        and sampling.evaluates_repeats
        and (config.temperature or not sampling.prunes_held_out)
    ):
        tasks = rows
        notes.append(
            f"{len(rows):,} evaluation rows repeat {len(whole.tasks):,} questions, and each row is a task"
        )
    unseen = [task for task in tasks if _prompt_key(task) not in trained] if trained else tasks
    if sampling.prunes_held_out and 0 < len(unseen) < len(tasks):
        notes.append(
            f"{len(tasks) - len(unseen):,} evaluation tasks are also training tasks, and are left out"
        )
        tasks = unseen
    total, count = len(tasks), config.max_tasks
    if not 0 < count < total:
        return _splits(whole, tasks, trained, notes, "")
    if not sampling.samples_held_out:
        return _splits(
            whole, tasks[:count], trained, notes, f", the first of {total:,} as when this run began"
        )
    drawn = sorted(stream(config.seed, "evaluation.tasks").permutation(total)[:count].tolist())
    return _splits(whole, [tasks[i] for i in drawn], trained, notes, f", a random sample of {total:,}")


def _splits(whole: HeldOut, tasks: Sequence[Task], trained: set[str], notes: list[str], cut: str) -> Splits:
    """Return splits that evaluate on `tasks`, a subset of `whole`.

    Args:
        trained: The normalized prompts that also occur in training.
        cut: A phrase that tells the user how `tasks` were selected.
    """
    num_overlapping = sum(_prompt_key(task) in trained for task in tasks)
    notes = [*notes, f"evaluating on {len(tasks):,} tasks of {whole.source}{cut}"]
    if num_overlapping:
        notes.append(
            f"warning: {num_overlapping:,} of {len(tasks):,} evaluation tasks are also training tasks"
        )
    return Splits(replace(whole, tasks=tasks, num_overlapping=num_overlapping), tuple(notes))


def _load(
    entry: EnvironmentEntry, document: Document, training: Environment, config: EvaluationConfig
) -> tuple[HeldOut, set[str]]:
    """Return all held-out tasks, and the normalized prompts of those that are also training tasks."""
    changes = _held_out_settings(entry, document, config)
    try:
        entry = replace(entry, config=replace(entry.config, **changes))
        environment = entry.make()
    except ValueError as error:
        raise UserError(str(error)) from error
    tasks = list(environment.tasks)
    trained = set(map(_prompt_key, tasks)).intersection(map(_prompt_key, training.tasks))
    if "task_seed" in changes:  # Another seed may draw some of the same tasks.
        tasks = [task for task in tasks if _prompt_key(task) not in trained] or tasks
    source = changes.get("data_path") or ", ".join([entry.kind, *(f"{k} {v}" for k, v in changes.items())])
    return HeldOut(environment, tasks, source, 0, entry.config), trained


def _held_out_settings(
    entry: EnvironmentEntry, document: Document, config: EvaluationConfig
) -> dict[str, Any]:
    """Return the environment config overrides that select the held-out tasks."""
    own = entry.config
    if config.data_path:
        if not hasattr(own, "data_path"):
            raise UserError(
                f"data_path is {config.data_path}, but {entry.kind} reads no data file; remove it"
            )
        path = document.folder_of((*_BLOCK, "data_path")) / config.data_path
        if entry.kind in BUILT_IN:
            data_files(path)  # The environment would report a missing file under its own config key.
            path = held_out_path(path) or path
        return {"data_path": str(path)}
    if hasattr(own, "split"):
        return {"split": config.environment.get("split", "test")}
    if getattr(own, "data_path", ""):
        if (found := held_out_path(Path(own.data_path))) is None:
            raise UserError(
                f"{own.data_path} is not a folder with a validation or test file",
                fix=("set ", Key("executor.evaluation.data_path")),
            )
        return {"data_path": str(found)}
    if hasattr(own, "task_seed"):
        return {"task_seed": config.environment.get("task_seed", own.task_seed + 1)}
    return {}


def _with_overrides(
    settings: Mapping[str, Any], document: Document, config: EvaluationConfig
) -> EnvironmentEntry:
    """Return the environment's class and config for evaluation, with `config.environment` overriding `settings`.

    Overridden keys keep their source locations, for error messages and relative paths.
    """
    block = (*_BLOCK, "environment")
    origins = {(*PLACE, key): document.origin((*block, key)) for key in config.environment}
    return find_environment(
        merged(settings, config.environment), replace(document, origins={**document.origins, **origins})
    )


def _prompt_key(task: Task) -> str:
    """Return a task's prompt with normalized case and whitespace, for finding duplicates.

    A huge prompt is returned unchanged, because normalizing it would take gigabytes.
    """
    return task.text if len(task.text) > most_characters(0) else " ".join(task.text.casefold().split())
