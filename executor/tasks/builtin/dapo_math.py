"""The DAPO-Math-17K environment of competition math problems.

Problems come from the `prompt` column (chat or text), and answers from `reward_model.ground_truth`, `answer`
or `solution`. The public file repeats each problem about 100 times, and duplicates become one task.

There are two optional tools. `python` runs programs. `checker` lets the model retry a wrong answer. A correct
answer ends the episode, so only failed checks are followed by another turn.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from executor.tasks.datasets import samples
from executor.tasks.datasets.rows import LeftOut, Row
from executor.tasks.environments.answers import has_whole_math_answer, math_score
from executor.tasks.environments.base import End, Observation, StepOutcome, Task, ToolCall, TurnRules
from executor.tasks.environments.dialogue import Dialogue, Toolbox, turn_rules_of
from executor.tasks.environments.references import accepted_answers
from executor.tasks.environments.task_data import (
    GROUND_TRUTH,
    HasTaskData,
    load_tasks,
    read_prompt,
    required_answer_column,
)
from executor.tasks.prompts.tool_calls import Call, Parameter, Tool
from executor.tasks.tools.math_grader import MathGrader
from executor.tasks.tools.python_tool import run_python
from executor.tasks.tools.result import ToolResult
from executor.tasks.tools.sandbox import Sandbox
from libra.config.tasks.questions import DapoMathConfig
from libra.core.ids import Ending, ToolStatus

PYTHON: Final = Tool("python", "Run a program.", {"code": Parameter("the program")})
CHECKER: Final = "answer_checker"
_ANSWERS: Final = (GROUND_TRUTH, "answer", "ground_truth", "solution")


class DapoMath(HasTaskData):
    """The DAPO-Math-17K environment, with a reward of 1 for a correct answer, checked by math-verify."""

    def __init__(self, config: DapoMathConfig) -> None:
        self.config = config
        self._grader = MathGrader(config.grader)
        self._sandbox = Sandbox(config.sandbox) if config.tool == "python" else None
        made_up = samples.dapo_math_rows(config.num_tasks, config.task_seed)
        self._data = load_tasks(config.data_path, made_up, self._task_of, skip_bad_rows=config.skip_bad_rows)

    @property
    def turn_rules(self) -> TurnRules:
        """The generation limits for each turn."""
        return turn_rules_of(self.config.dialogue, (PYTHON,) if self.config.tool == "python" else ())

    def reset(self, task: Task, rng: np.random.Generator) -> Dialogue:
        """Start an episode for `task`."""
        score = math_score(self._grader, task.answer, task.meta.get("accepted", ()))
        kind = CheckedDialogue if self.config.tool == "checker" else Dialogue
        toolbox = Toolbox((PYTHON,), self._run) if self.config.tool == "python" else Toolbox()
        # The dataset's prompts already include answer instructions.
        return kind(
            self.config.dialogue,
            task.text,
            "",
            toolbox,
            score,
            task.messages,
            task.tools,
            is_whole=has_whole_math_answer,
        )

    async def preflight(self) -> list[str]:
        """Check that the sandbox and the math grader work, and describe the dataset and the isolation."""
        isolation = [f"programs run in {await self._sandbox.isolation()}"] if self._sandbox else []
        await self._grader.check()
        return [self._data.summary, *isolation]

    async def close(self) -> None:
        """Shut down the math grader."""
        await self._grader.close()

    async def _run(self, call: Call) -> ToolResult:
        assert self._sandbox is not None
        return await run_python(self._sandbox, call.arguments["code"], packages=self.config.python_packages)

    def _task_of(self, row: Row) -> Task:
        columns = self.config.columns
        task = read_prompt(columns, row, ("prompt", "problem", "messages"), chat=self.config.dialogue.chat)
        if 0 < self.config.max_prompt_characters < len(task.text):
            raise LeftOut("too long")
        # A single message is the same task as its plain text.
        chat = task.messages if len(task.messages) > 1 else ()
        answer, *others = accepted_answers(row, required_answer_column(columns, row, _ANSWERS))
        meta = {**task.meta, "accepted": tuple(others)} if others else task.meta
        return replace(task, answer=answer, messages=chat, meta=meta)


class CheckedDialogue(Dialogue):
    """An episode in which every turn is graded, and the model may retry a wrong answer while turns remain."""

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        """Return a call to the answer checker, or end the episode on the last turn."""
        outcome = super().step(turn_text, turn_token_ids)
        assert isinstance(outcome, End)
        assert outcome.score is not None
        if self.turns_left == 0:
            return outcome
        return ToolCall(CHECKER, _make_checker(outcome.score))

    def observe(self, result: ToolResult) -> Observation | End:
        """End the episode if the answer was correct, and otherwise show the checker's feedback."""
        return (
            End(1.0, reason=Ending.ANSWER) if result.status is ToolStatus.SUCCESS else super().observe(result)
        )


def _make_checker(score: Callable[[], Awaitable[float]]) -> Callable[[], Awaitable[ToolResult]]:
    async def check() -> ToolResult:
        if await score() == 1.0:
            return ToolResult(ToolStatus.SUCCESS, "The answer is right.", 0.0)
        return ToolResult(ToolStatus.FAILURE, "The answer is not right. Try again.", 0.0)

    return check
