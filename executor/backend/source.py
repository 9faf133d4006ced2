"""The real backend's `PromptSource`, which samples prompt groups from a dataset of tasks."""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, repeat
from typing import Any

from executor.storage.checkpoints import Progress
from executor.tasks.datasets.rows import Row
from executor.tasks.environments.base import Task
from executor.tasks.environments.data_source import source_of
from executor.tasks.environments.playback import PlayedEpisode
from executor.tasks.episodes import Episode, EpisodeStore
from libra.core import events as ev
from libra.core.actions import FetchPrompts, RequeueGroup
from libra.core.errors import UserError
from libra.core.ids import REQUEUE_ID_STEP, ActionId, GroupId, PromptId, Supply, TrajectoryId
from libra.core.ports import Emit
from libra.core.streams import stream
from libra.workloads.mix import in_source
from libra.workloads.mixer import Mixer
from libra.workloads.shaping.prompt_columns import by_prompt, missing_column


def fingerprint(tasks: Sequence[Task]) -> dict[str, Any]:
    """Hash the tasks' prompts and answers in order, so that a resumed run can detect changed data.

    Other fields, such as `meta` and `tools`, are not hashed.
    """
    prompts, answers = hashlib.sha256(), hashlib.sha256()
    for task in tasks:
        prompts.update(ascii((task.text, [(each.role, each.content) for each in task.messages])).encode())
        answers.update(ascii(task.answer).encode())
    return {"count": len(tasks), "prompts": prompts.hexdigest(), "answers": answers.hexdigest()}


def task_columns(tasks: Sequence[Task], names: Sequence[str]) -> Callable[[int], str]:
    """Return a function that maps a task's index to its values of the dataset columns `names`, as JSON.

    A task without a dataset row supplies the values from its `meta`.

    Raises:
        UserError: If no task has a value for a column.
    """
    columns: dict[str, list[Any]] = {name: [] for name in names}
    for row in map(_row_of, tasks):
        for name, cells in columns.items():
            cells.append(row.value(name) if row.has(name) else None)
    for name, cells in columns.items():
        if all(cell is None for cell in cells):
            known = _row_of(tasks[0]).values if tasks else ()
            raise missing_column(
                name, "workload.environment", known, "add it to the data, or to each Task's meta"
            )
    return by_prompt(range(len(tasks)), columns)


def _row_of(task: Task) -> Row:
    return Row(dict(task.meta.get("row", task.meta)))


class TaskOrder:
    """The mapping from a run's nth prompt to a dataset task, reshuffled each epoch.

    Args:
        seed: The shuffle seed, or None to keep the dataset order.
        max_prompts: The total number of prompts, or None for no limit.
    """

    def __init__(self, num_tasks: int, seed: int | None, max_prompts: int | None = None) -> None:
        self.num_tasks = num_tasks
        self._seed = seed
        self._max_prompts = max_prompts
        self._epoch = -1
        self._order: Any = ()

    def task_of(self, number: int) -> int | None:
        """Return the task index for the run's `number`th prompt, or None once `max_prompts` is reached."""
        if self._max_prompts is not None and number >= self._max_prompts:
            return None
        epoch, position = divmod(number, self.num_tasks)
        if self._seed is None:
            return position
        if epoch != self._epoch:
            order = stream(self._seed, "dataset.epoch", epoch).permutation(self.num_tasks)
            self._epoch, self._order = epoch, order
        return int(self._order[position])


class MixOrder:
    """The mapping from prompt numbers to tasks in a job with several data sources.

    With n sources, source i has the prompt numbers i, i + n and so on. `orders` has each source's task order. Task
    indices refer to the concatenation of all sources' tasks.
    """

    def __init__(self, orders: Sequence[TaskOrder], mixer: Mixer) -> None:
        self.orders, self.mixer = orders, mixer
        self._first_tasks = [0, *accumulate(each.num_tasks for each in orders)]

    def task_of(self, number: int) -> int | None:
        """Return the task index for prompt `number`, or None if its data source has reached `max_prompts`."""
        own_number, source = divmod(number, len(self.orders))
        own = self.orders[source].task_of(own_number)
        return None if own is None else self._first_tasks[source] + own


class TaskSource:
    """Supplies the controller with groups of new trajectories, one group per dataset prompt.

    The seed determines the run's nth prompt (from 0), and n is also its group id. A resumed run therefore
    continues from the first unfinished prompt, without repeating or missing any. Prompts that fill the whole
    context are skipped.

    Args:
        first_prompt: Gives a new episode its first prompt.
        on_too_long: Called with the size of each skipped group.
        on_skipped: Called with each skipped episode.
        columns_of: Maps a prompt id to the dataset columns that scheduling policies need, if any.
    """

    supply = Supply.PULL

    def __init__(
        self,
        tasks: Sequence[Any],
        order: TaskOrder | MixOrder,
        group_size: int,
        store: EpisodeStore,
        progress: Progress,
        emit: Emit,
        first_prompt: Callable[[Episode], None],
        on_too_long: Callable[[int], None] = lambda num_trajectories: None,
        *,
        on_skipped: Callable[[Episode], None] = lambda episode: None,
        columns_of: Callable[[int], str] | None = None,
    ) -> None:
        self._columns_of = columns_of
        self._num_requeues: Counter[int] = Counter()
        self._on_skipped = on_skipped
        self._tasks = tasks
        self._order = order
        self._group_size = group_size
        self._store = store
        self._progress = progress
        self._emit = emit
        self._first_prompt = first_prompt
        self._on_too_long = on_too_long
        self._mixer = order.mixer if isinstance(order, MixOrder) else None
        self._orders = order.orders if isinstance(order, MixOrder) else [order]
        self._names = self._mixer.names if self._mixer else [""]
        self._too_long = [set[int]() for _ in self._names]
        self._next = list(range(len(self._names)))  # Each source's next prompt.
        self._draws: Iterator[int] = repeat(0)
        self._ran_out = ""

    def fetch(self, action_id: ActionId, action: FetchPrompts) -> None:
        """Emit whole groups until the requested number of trajectories is reached or the prompts run out."""
        if self._mixer:
            self._draws = self._mixer.draws(action.data_source)
        wanted, count = action.num_trajectories, 0
        while count < wanted and (prompt := self._next_prompt()):
            count += self._emit_group(*prompt)
        has_ended = bool(self._ran_out) if self._mixer else self._order.task_of(self._next[0]) is None
        self._emit(
            ev.PromptsFetched(action_id, count, wanted > 0 and has_ended, self._ran_out if wanted else "")
        )

    def requeue(self, action_id: ActionId, action: RequeueGroup) -> None:
        """Emit new trajectories for a dropped group's prompt.

        The prompt still counts as unfinished, so a resumed run would also fetch it.
        """
        number = action.group_id
        self._num_requeues[number] += 1
        index = self._order.task_of(number)
        assert index is not None
        self._emit(ev.PromptsFetched(action_id, self._emit_group(number, index), False, ""))

    def _next_prompt(self) -> tuple[int, int] | None:
        """Return the next unfinished prompt's number and task index, or None if the prompts have run out."""
        source = next(self._draws)
        while (index := self._order.task_of(number := self._next[source])) is not None:
            self._next[source] += len(self._next)
            if not self._progress.is_done(number):
                return number, index
        self._ran_out = self._names[source]
        return None

    def _emit_group(self, number: int, index: int) -> int:
        task, group_id = self._tasks[index], GroupId(number)
        first = number * self._group_size + self._num_requeues[number] * REQUEUE_ID_STEP
        source = self._names[number % len(self._names)]
        episodes = [
            Episode(TrajectoryId(first + sample), group_id, sample, task, source=source)
            for sample in range(self._group_size)
        ]
        for episode in episodes:
            self._first_prompt(episode)
        if all(len(episode.tokens) >= self._store.max_model_len for episode in episodes):
            for episode in episodes:
                self._on_skipped(episode)
            self._skip(number, index)
            return 0
        for episode in episodes:
            self._store.add(episode)
            prompt_id = PromptId(task.prompt_id if isinstance(episode.state, PlayedEpisode) else index)
            self._emit(
                ev.TrajectoryArrived(
                    episode.trajectory_id,
                    group_id,
                    prompt_id,
                    episode.sample_index,
                    self._group_size,
                    len(episode.tokens),
                    self._columns_of(prompt_id) if self._columns_of else "",
                    source_of(episode),
                )
            )
        return self._group_size

    def _skip(self, number: int, index: int) -> None:
        self._progress.drop(number)
        self._on_too_long(self._group_size)
        source = number % len(self._names)
        self._too_long[source].add(index)
        if len(self._too_long[source]) == (count := self._orders[source].num_tasks):
            with in_source(self._names[source]):
                raise UserError(
                    f"{self._store.max_model_len} leaves no room for an answer to any of the {count:,} prompts; "
                    "raise it",
                    key="heterogeneous_rollout.max_model_len",
                )
