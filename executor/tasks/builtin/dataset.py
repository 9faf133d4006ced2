"""The `dataset` environment: one turn per row, without tools, scored by the user's reward function."""

import os
import pickle
import tempfile
import weakref
from array import array
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import numpy as np

from executor.tasks.builtin.dialogue import opening_messages
from executor.tasks.datasets.loading import load
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.environments.base import End, Observation, Task, TurnRules
from executor.tasks.environments.task_data import (
    GROUND_TRUTH,
    answer_column,
    read_prompt,
    required_answer_column,
)
from executor.tasks.rewards.groups import GroupEnd
from executor.tasks.rewards.weighted_rewards import WeightedRewards
from executor.tasks.tools.result import ToolResult
from libra.config.tasks import prompt_columns
from libra.config.tasks.parts import Part
from libra.config.tasks.questions import DatasetConfig
from libra.core.errors import Key, UserError

_ANSWERS: Final = ("answer", "ground_truth", "solution", "label")

_MAX_BYTES_IN_MEMORY: Final = 2**23


class Dataset:
    """A single-turn environment with user-supplied prompts and reward functions.

    Duplicate rows are kept, and each becomes a task.
    """

    turn_rules = TurnRules()

    def __init__(self, config: DatasetConfig) -> None:
        for name, example in (("data_path", "train.jsonl"), ("reward_function", "reward.py:score")):
            if not getattr(config, name) and not (config.rewards and name == "reward_function"):
                raise UserError(
                    f"is missing; set it, for example to {example}", key=f"workload.environment.{name}"
                )
        self.config = config
        parts = config.rewards or (Part(config.reward_function, 1.0, config.reward_kwargs),)
        self._reward = WeightedRewards(
            parts, config.reward_timeout_s, config.reward_concurrency, config.reward_on_error, True
        )
        tasks = StoredTasks()
        data = load(
            config.data_path, lambda row: tasks.add(self._task_of(row)), skip_bad_rows=config.skip_bad_rows
        )
        self._summary = data.summary
        self.tasks = tasks.finished()
        self._reward.settle_forms(self.tasks[0])

    def reset(self, task: Task, rng: np.random.Generator) -> "SingleTurn":
        """Start a single-turn episode for `task`."""
        messages = opening_messages(task.text, task.messages, self.config.system_prompt)
        if self.config.chat or (self.config.chat is None and task.messages):
            prompt = Observation(messages=messages, tools=task.tools)
        else:
            prompt = Observation(text="\n".join(message.content for message in messages), formatted=True)
        return SingleTurn(prompt, self._reward, task)

    async def preflight(self) -> list[str]:
        """Test the reward functions on an empty response or a dummy group, and return summary lines.

        Raises:
            UserError: If scoring fails and `reward_on_error` is not set.
        """
        lines, rewards = list[str]([self._summary]), self._reward
        if rewards.of_responses:
            try:
                reward = await rewards.own_part(self.tasks[0], "")
            except UserError as error:
                raise UserError(
                    ("scoring an empty response: ", error),
                    fix=("fix it, or set ", Key("workload.environment.reward_on_error")),
                ) from error
            if reward.error:
                lines.append(f"warning: scoring an empty response: {reward.error}")
            name = " + ".join(rewards.of_responses) if rewards.of_groups else rewards.name
            lines.append(f"{name} gives {reward:g} for an empty response")
        return [*lines, await rewards.try_group(self.tasks[0])] if rewards.of_groups else lines

    async def close(self) -> None:
        """Stop the reward functions' worker processes."""
        await self._reward.close()

    def _task_of(self, row: Row) -> Task:
        columns = self.config.columns
        task = read_prompt(columns, row, prompt_columns.DATASET, chat=self.config.chat is not False)
        if self.config.chat is None and task.solution:
            raise BadRow(
                "its chat ends with the assistant's message; remove that, or give the prompt as text"
            )
        find = required_answer_column if self._reward.needs_answer else answer_column
        column = find(columns, row, (GROUND_TRUTH,) if row.has(GROUND_TRUTH) else _ANSWERS)
        answer = row.value(column) if columns.answer or self._reward.needs_answer or row.has(column) else None
        if answer is None and self._reward.needs_answer:
            raise BadRow(f"{column} is null")
        return replace(
            task, answer="" if answer is None else str(answer), meta={"answer": answer, "row": row.values}
        )


@dataclass(frozen=True, slots=True)
class SingleTurn:
    """An episode that ends after the first response."""

    first_prompt: Observation
    rewards: WeightedRewards
    task: Task

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> End:
        """End the episode, with a callback that scores the response, or its whole group for TRL-style rewards."""
        rewards, task = self.rewards, self.task
        score = partial(rewards, task, turn_text, tuple(turn_token_ids))
        if not rewards.of_groups:
            return End(score=score)
        own = End(score=partial(rewards.own_part, task, turn_text)) if rewards.of_responses else None
        return GroupEnd(score=score, score_group=rewards.score_group, task=task, own=own)

    def observe(self, result: ToolResult) -> Observation:
        """Raise `AssertionError`, because a single-turn episode calls no tools."""
        raise AssertionError("a single turn has no tool result")


class StoredTasks(Sequence[Task]):
    """A file-backed sequence of tasks, numbered from 0 in insertion order. Call `finished` before reading."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(_MAX_BYTES_IN_MEMORY)  # noqa: SIM115 - closed below
        weakref.finalize(self, self._file.close)
        self._offsets = array("q", [0])

    def add(self, task: Task) -> None:
        """Append a task, with its index as `prompt_id`. Raises OSError if the write fails."""
        task = replace(task, prompt_id=len(self))
        self._offsets.append(self._offsets[-1] + self._file.write(pickle.dumps(task)))

    def finished(self) -> Sequence[Task]:
        """Flush the file and return the tasks, as an in-memory tuple if they are small enough."""
        self._file.flush()
        if self._offsets[-1] > _MAX_BYTES_IN_MEMORY:
            return self
        self._file.seek(0)
        return tuple(pickle.load(self._file) for _ in range(len(self)))

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return tuple(self[number] for number in range(len(self))[index])
        number = range(len(self))[index]
        start, end = self._offsets[number], self._offsets[number + 1]
        return pickle.loads(os.pread(self._file.fileno(), end - start, start))
