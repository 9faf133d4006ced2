"""The GSM8K environment of grade-school math word problems.

It reads verl's layout, or the public columns `question` and `answer`. The last line of `answer` is `####` and
the number.
"""

from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from executor.tasks.datasets import samples
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.environments.answers import has_whole_math_answer, math_score
from executor.tasks.environments.base import Task, TurnRules
from executor.tasks.environments.dialogue import Dialogue, Toolbox, turn_rules_of
from executor.tasks.environments.references import accepted_answers
from executor.tasks.environments.task_data import (
    GROUND_TRUTH,
    HasTaskData,
    load_tasks,
    read_prompt,
    required_answer_column,
)
from executor.tasks.tools.math_grader import MathGrader
from libra.config.tasks.questions import Gsm8kConfig

INSTRUCTIONS: Final = (
    'Solve the problem step by step. The last line of your response is "Answer: " and the number.'
)


class Gsm8k(HasTaskData):
    """The single-turn GSM8K environment, without tools, with a reward of 1 for the correct number."""

    def __init__(self, config: Gsm8kConfig) -> None:
        self.config = config
        self._grader = MathGrader(config.grader)
        made_up = samples.gsm8k_rows(config.num_tasks, config.task_seed)
        self._data = load_tasks(
            config.data_path, made_up, partial(_task_of, config), skip_bad_rows=config.skip_bad_rows
        )

    @property
    def turn_rules(self) -> TurnRules:
        """The generation limits for each turn."""
        return turn_rules_of(self.config.dialogue)

    def reset(self, task: Task, rng: np.random.Generator) -> Dialogue:
        """Start an episode for `task`."""
        score = math_score(self._grader, task.answer, task.meta.get("accepted", ()))
        return Dialogue(
            self.config.dialogue,
            task.text,
            INSTRUCTIONS,
            Toolbox(),
            score,
            task.messages,
            task.tools,
            is_whole=has_whole_math_answer,
        )

    async def preflight(self) -> list[str]:
        """Check that the math grader works, and return the dataset summary."""
        await self._grader.check()
        return [self._data.summary]

    async def close(self) -> None:
        """Shut down the math grader."""
        await self._grader.close()


def _task_of(config: Gsm8kConfig, row: Row) -> Task:
    columns = config.columns
    column = required_answer_column(columns, row, ("answer", GROUND_TRUTH))
    _, mark, answer = row.texts(column)[0].rpartition("####")
    may_be_bare = columns.answer or column == GROUND_TRUTH
    if not (mark or may_be_bare) or not answer.strip():
        raise BadRow(f"{column} has no #### with a number after it")
    answer, *others = (answer.strip(),) if mark else accepted_answers(row, column)
    task = read_prompt(columns, row, ("question", "prompt", "messages"), chat=config.dialogue.chat)
    meta = {**task.meta, "accepted": tuple(others)} if others else task.meta
    return replace(task, text=task.text.strip(), answer=answer, meta=meta)
