"""The environments of math problems with reference answers: DAPO-Math-17K and GSM8K.

DAPO's problems come from the `prompt` column (chat or text), and answers from `reward_model.ground_truth`, `answer`
or `solution`. The public file repeats each problem about 100 times, and duplicates become one task.

The DAPO environment has two optional tools. `python` runs programs. `checker` lets the model retry a wrong answer. A
correct answer ends the episode, so only failed checks are followed by another turn.

GSM8K is read from verl's layout, or the public columns `question` and `answer`. The last line of `answer` is `####`
and the number.
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from executor.tasks.builtin.answers import BOX, choice_of, has_whole_math_answer, math_answer, math_score
from executor.tasks.builtin.dialogue import Dialogue, Toolbox, turn_rules_of
from executor.tasks.datasets import samples
from executor.tasks.datasets.rows import BadRow, LeftOut, Row
from executor.tasks.environments.base import End, Observation, ParsedCall, StepOutcome, Task, ToolCall
from executor.tasks.environments.task_data import (
    GROUND_TRUTH,
    HasTaskData,
    load_tasks,
    read_prompt,
    required_answer_column,
)
from executor.tasks.prompts.tool_calls import Call, Parameter, Tool
from executor.tasks.tools.math_grader import MAX_ANSWER_CHARACTERS, MathGrader
from executor.tasks.tools.python_tool import run_python
from executor.tasks.tools.result import ToolResult
from executor.tasks.tools.sandbox import Sandbox
from libra.config.tasks import prompt_columns
from libra.config.tasks.parts import DialogueConfig
from libra.config.tasks.questions import DapoMathConfig, Gsm8kConfig
from libra.core.ids import Ending, ToolStatus

PYTHON: Final = Tool("python", "Run a program.", {"code": Parameter("the program")})
CHECKER: Final = "answer_checker"
_ANSWERS: Final = (GROUND_TRUTH, "answer", "ground_truth", "solution")

INSTRUCTIONS: Final = (
    'Solve the problem step by step. The last line of your response is "Answer: " and the number.'
)

_PLACEHOLDERS: Final = frozenset(("proof", "notfound", "n/a", "#n/a", "nan", "null", "[]"))
_MARK: Final = re.compile(rf"{BOX.pattern}|####|\banswer\s*(?:is\b|:)", re.IGNORECASE)
_UNBRACED_BOX: Final = re.compile(r"\\boxed +([^\s${}]+)")
_COMMAND: Final = re.compile(r"\\(?:text\w*|mathrm|mbox|operatorname|begin|end)\s*\{[^{}]*\}|\\[A-Za-z]+")
_FORMULA: Final = re.compile(r"\$+[^$]+\$+|\\\(.+?\\\)|\d+(?:[.,]\d+)*")
_REASONING: Final = re.compile(
    r"\b(?:we|is|are|so|thus|then|since|therefore|hence|because|gets?|gives?|ha(?:s|ve)|let|equals?)\b"
    r"|[.!?]\s+(?-i:[A-Z][a-z])|因为|所以",
    re.IGNORECASE,
)
_MAX_WORDS: Final = 20


class _MathProblems(HasTaskData):
    """A base class for an environment whose answers `_grader` compares with the tasks' own."""

    _grader: MathGrader

    async def close(self) -> None:
        """Shut down the math grader."""
        await self._grader.close()

    def _episode(
        self, kind: type[Dialogue], config: DialogueConfig, task: Task, instructions: str, toolbox: Toolbox
    ) -> Dialogue:
        score = math_score(self._grader, task.answer, task.meta.get("accepted", ()))
        return kind(
            config,
            task.text,
            instructions,
            toolbox,
            score,
            task.messages,
            task.tools,
            is_whole=has_whole_math_answer,
        )


class DapoMath(_MathProblems):
    """The DAPO-Math-17K environment, with a reward of 1 for a correct answer, checked by math-verify."""

    def __init__(self, config: DapoMathConfig) -> None:
        self.config = config
        self.turn_rules = turn_rules_of(config.dialogue, (PYTHON,) if config.tool == "python" else ())
        self._grader = MathGrader(config.grader)
        self._sandbox = Sandbox(config.sandbox) if config.tool == "python" else None
        made_up = samples.dapo_math_rows(config.num_tasks, config.task_seed)
        self._data = load_tasks(config.data_path, made_up, self._task_of, skip_bad_rows=config.skip_bad_rows)

    def reset(self, task: Task, rng: np.random.Generator) -> Dialogue:
        """Start an episode for `task`."""
        kind = CheckedDialogue if self.config.tool == "checker" else Dialogue
        toolbox = Toolbox((PYTHON,), self._run) if self.config.tool == "python" else Toolbox()
        # The dataset's prompts already include answer instructions.
        return self._episode(kind, self.config.dialogue, task, "", toolbox)

    async def preflight(self) -> list[str]:
        """Check that the sandbox and the math grader work, and describe the dataset and the isolation."""
        isolation = [f"programs run in {await self._sandbox.isolation()}"] if self._sandbox else []
        await self._grader.check()
        return [self._data.summary, *isolation]

    async def _run(self, call: Call) -> ToolResult:
        assert self._sandbox is not None
        return await run_python(self._sandbox, call.arguments["code"], packages=self.config.python_packages)

    def _task_of(self, row: Row) -> Task:
        columns = self.config.columns
        task = read_prompt(columns, row, prompt_columns.DAPO_MATH, chat=self.config.dialogue.chat)
        if 0 < self.config.max_prompt_characters < len(task.text):
            raise LeftOut("too long")
        # A single message is the same task as its plain text.
        chat = task.messages if len(task.messages) > 1 else ()
        answer, *others = accepted_answers(row, required_answer_column(columns, row, _ANSWERS))
        meta = {**task.meta, "accepted": tuple(others)} if others else task.meta
        return replace(task, answer=answer, messages=chat, meta=meta)


class CheckedDialogue(Dialogue):
    """An episode in which every turn is graded, and the model may retry a wrong answer while turns remain."""

    def step_parsed(self, turn_text: str, parsed: ParsedCall | None) -> StepOutcome:
        """Return a call to the answer checker, or end the episode on the last turn."""
        outcome = super().step_parsed(turn_text, parsed)
        assert isinstance(outcome, End)
        assert outcome.score is not None
        if self.turns_left == 0:
            return outcome
        return ToolCall(CHECKER, partial(_check_answer, outcome.score))

    def observe(self, result: ToolResult) -> Observation | End:
        """End the episode if the answer was correct, and otherwise show the checker's feedback."""
        return (
            End(1.0, reason=Ending.ANSWER) if result.status is ToolStatus.SUCCESS else super().observe(result)
        )


async def _check_answer(score: Callable[[], Awaitable[float]]) -> ToolResult:
    if await score() == 1.0:
        return ToolResult(ToolStatus.SUCCESS, "The answer is right.", 0.0)
    return ToolResult(ToolStatus.FAILURE, "The answer is not right. Try again.", 0.0)


class Gsm8k(_MathProblems):
    """The single-turn GSM8K environment, without tools, with a reward of 1 for the correct number."""

    def __init__(self, config: Gsm8kConfig) -> None:
        self.config = config
        self.turn_rules = turn_rules_of(config.dialogue)
        self._grader = MathGrader(config.grader)
        made_up = samples.gsm8k_rows(config.num_tasks, config.task_seed)
        self._data = load_tasks(
            config.data_path, made_up, partial(_task_of, config), skip_bad_rows=config.skip_bad_rows
        )

    def reset(self, task: Task, rng: np.random.Generator) -> Dialogue:
        """Start an episode for `task`."""
        return self._episode(Dialogue, self.config.dialogue, task, INSTRUCTIONS, Toolbox())

    async def preflight(self) -> list[str]:
        """Check that the math grader works, and return the dataset summary."""
        await self._grader.check()
        return [self._data.summary]


def _task_of(config: Gsm8kConfig, row: Row) -> Task:
    columns = config.columns
    column = required_answer_column(columns, row, ("answer", GROUND_TRUTH))
    _, mark, answer = row.texts(column)[0].rpartition("####")
    may_be_bare = columns.answer or column == GROUND_TRUTH
    if not (mark or may_be_bare) or not answer.strip():
        raise BadRow(f"{column} has no #### with a number after it")
    answer, *others = (answer.strip(),) if mark else accepted_answers(row, column)
    task = read_prompt(columns, row, prompt_columns.QUESTIONS, chat=config.dialogue.chat)
    meta = {**task.meta, "accepted": tuple(others)} if others else task.meta
    return replace(task, text=task.text.strip(), answer=answer, meta=meta)


def accepted_answers(row: Row, column: str) -> tuple[str, ...]:
    """Return the one or more answers that count as correct for a dataset row.

    Raises:
        BadRow: If the column has no usable reference answer.
    """
    # Fast path, as datasets may have millions of rows.
    if type(value := row.value(column)) is str and value.isdecimal():
        return (value,)
    value = row.nested(column)
    if isinstance(value, list) and len(value) > 1 and not all(isinstance(each, str) for each in value):
        raise BadRow(f"{column} is a list of {len(value)} numbers, which may be one answer or several")
    answers = [_final_answer(text.strip(), column) for text in row.texts(column)]
    choices = [choice for answer in answers if (choice := choice_of(answer)) and "(" in answer]
    return tuple(dict.fromkeys([*answers, *(part for choice in choices for part in choice if part)]))


def _final_answer(text: str, column: str) -> str:
    shown = f"{column} ({text[:40]!r})"
    answer = _UNBRACED_BOX.sub(r"\\boxed{\1}", text)
    if _MARK.search(answer):
        starts = [box.start() for box in BOX.finditer(answer)]
        boxed = {math_answer(answer[a:b]) for a, b in zip(starts, [*starts[1:], None], strict=False)}
        if len(boxed - {None}) > 1:
            raise BadRow(f"{shown} has several different boxed answers")
        answer = math_answer(answer) or ""
    if not answer or answer.lower() in _PLACEHOLDERS:
        raise BadRow(f"{shown} is no answer")
    words = _COMMAND.sub(" ", answer)
    is_worked = _REASONING.search(words) and len(_FORMULA.findall(words)) > 1
    is_long = len(answer) > MAX_ANSWER_CHARACTERS or len(re.findall(r"[A-Za-z]{3,}", words)) > _MAX_WORDS
    if is_worked or is_long:
        raise BadRow(f"{shown} is a worked solution without \\boxed{{}} or #### to mark its answer")
    return answer
