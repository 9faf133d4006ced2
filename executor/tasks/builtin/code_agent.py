"""The `code_agent` environment, in which the model writes, runs and debugs Python programs."""

import re
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from executor.tasks.builtin.dialogue import described_tools, opening_messages
from executor.tasks.datasets.loading import load
from executor.tasks.datasets.rows import Row
from executor.tasks.environments.base import (
    End,
    Observation,
    ParsedCall,
    StepOutcome,
    Task,
    TurnRules,
)
from executor.tasks.environments.failures import graded
from executor.tasks.environments.task_data import read_prompt
from executor.tasks.programs.judge import Case, Verdict, judge, long_integers
from executor.tasks.programs.tasks import ProgramTask, made_tasks, read_task
from executor.tasks.prompts.actions import ActionReader, action_end
from executor.tasks.prompts.tool_calls import (
    HALF_CALL,
    BadCall,
    Call,
    Parameter,
    ReadCall,
    Tool,
    closing_tags,
    in_order,
    read_calls,
    tool_messages,
    unfinished_thought,
)
from executor.tasks.prompts.written_calls import is_closed, without_thoughts
from executor.tasks.tools.python_tool import run_python
from executor.tasks.tools.result import ToolResult
from executor.tasks.tools.sandbox import Sandbox
from libra.config.tasks import prompt_columns
from libra.config.tasks.coding import CodeAgentConfig
from libra.config.tasks.parts import ColumnsConfig
from libra.core.ids import Ending, ToolStatus

TOOLS: Final = (
    Tool(
        "python",
        "Run a Python program and see what it prints.",
        {"code": Parameter("the program"), "stdin": Parameter("its standard input", required=False)},
    ),
    Tool(
        "submit",
        "Hand in the solution. Its first mistake is shown.",
        {"code": Parameter("the whole program")},
    ),
)
_SYSTEM: Final = (
    "Solve the programming task in Python. Try your program with the tools, read its errors and repair it. "
    "Then submit."
)
_BLOCK = re.compile(r"```([\w+-]*)[ \t]*\r?\n(.*?)(?:```|\Z)", re.DOTALL)
_PYTHON: Final = ("python", "python3", "py", "py3")


class CodeAgent:
    """A multi-turn programming environment, graded by hidden test cases.

    Calling the `python` tool runs a program and shows its output. The model submits a program through
    `submit`, in a code block or as bare text. Each submission runs on the problem's examples, and the first
    failure is shown. The hidden cases run once the examples pass, after an empty turn, or after `max_turns`.

    Programs run in the sandbox and never see the expected outputs. A failing program gives an ordinary tool
    result.
    """

    def __init__(self, config: CodeAgentConfig) -> None:
        self.config = config
        stop = () if config.chat else closing_tags(TOOLS)
        self.turn_rules = TurnRules(config.max_turn_tokens, config.allowed_characters, stop=stop)
        self._sandbox = Sandbox(config.sandbox)
        if config.data_path:
            with long_integers():
                loaded = load(config.data_path, self._read, skip_bad_rows=config.skip_bad_rows)
            tasks, self._programs = zip(*loaded.items, strict=True)
            self._about = loaded.summary
        else:
            self._programs = made_tasks(config.made, config.num_tasks, config.task_seed)
            self._about = f"{config.num_tasks} programming tasks made here ({config.made})"
            tasks = [Task(0, program.question) for program in self._programs]
        self.tasks = tuple(replace(task, prompt_id=i) for i, task in enumerate(tasks))

    def _read(self, row: Row) -> tuple[Task, ProgramTask]:
        """Parse a dataset row into a prompt and a programming task. A chat-format question is sent unchanged."""
        column = next(filter(row.has, prompt_columns.CODE_AGENT), "question")
        program = read_task(Row(row.values | {column: "?"}) if row.has(column) else row)
        task = read_prompt(ColumnsConfig(), row, (column,), chat=self.config.chat)
        return replace(task, solution=program.solution or task.solution), replace(program, question=task.text)

    async def preflight(self) -> Sequence[str]:
        """Return lines that describe the dataset's size and the sandbox's isolation."""
        return self._about, f"programs run in {await self._sandbox.isolation()}"

    def reset(self, task: Task, rng: np.random.Generator) -> "ProgramEpisode":
        """Start an episode for `task`."""
        return ProgramEpisode(self.config, self._sandbox, self._programs[task.prompt_id], task)


class ProgramEpisode(ActionReader):
    """An episode that solves one programming problem.

    Args:
        row: The dataset row's chat messages and tool definitions, if any.
    """

    def __init__(self, config: CodeAgentConfig, sandbox: Sandbox, task: ProgramTask, row: Task) -> None:
        self._row = row
        self._config = config
        self._sandbox = sandbox
        self._task = task
        self._num_turns = 0
        self._code = ""
        self._examples_are_right = False
        self.needs_tags = not config.complete_starter

    @property
    def first_prompt(self) -> Observation:
        """The problem statement, with any starter code and tool descriptions."""
        task = self._task
        if self._config.complete_starter and not self._config.chat:
            return Observation(text=f"{task.question}\n{task.starter_code}")
        question = (
            f"{task.question}\n\nBegin with this:\n{task.starter_code}"
            if task.starter_code
            else task.question
        )
        if not self._config.chat:
            usage = " ".join(tool.plain_usage for tool in TOOLS)
            return Observation(text=f"{_SYSTEM} {usage}\n\n{question}\n\n")
        messages = opening_messages(question, self._row.messages, "" if self._row.messages else _SYSTEM)
        return Observation(messages=messages, tools=described_tools(self._row.tools, TOOLS))

    def action_end(self, turn_text: str) -> int:
        """Return the index just past the turn's tool calls, or 0 if absent or unclosed."""
        return action_end(turn_text, [tool.name for tool in TOOLS])

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        """Parse a turn and return its tool calls, or end the episode."""
        return self.step_parsed(turn_text, None)

    def step_parsed(self, turn_text: str, parsed: ParsedCall | None) -> StepOutcome:
        """Return the turn's tool calls, or end the episode.

        `parsed` has the calls if the inference engine already parsed them.
        """
        self._num_turns += 1
        is_last = self._num_turns >= self._config.max_turns
        calls: list[ReadCall] = read_calls(turn_text, TOOLS, parsed, is_cut_off=self.is_cut_off)
        if not calls and (code := self._extract_code(turn_text)):
            calls = [HALF_CALL if self._is_program_truncated(turn_text) else Call("submit", {"code": code})]
        elif not calls and (cut_off := unfinished_thought(turn_text)):
            calls = [cut_off]
        submits = [i for i, call in enumerate(calls) if isinstance(call, Call) and call.name == "submit"]
        for i in submits:
            if isinstance(call := calls[i], Call):
                self._code = call.arguments["code"] or self._code
            if i != submits[-1]:
                calls[i] = BadCall("submit", "only the last submit of a turn counts")
        if calls and not is_last:
            return in_order(calls, self._run)
        return End(score=self._score, reason=Ending.TURNS if calls and not submits else "")

    def observe(self, result: ToolResult) -> Observation | End:
        """Return the tool result as an observation, or end the episode if the examples passed."""
        if self._examples_are_right:
            return End(score=self._score, reason=Ending.ANSWER)
        if self._config.chat:
            return tool_messages(result)
        return Observation(text=f"\n{result.payload.rstrip()}\n")

    def _is_program_truncated(self, turn_text: str) -> bool:
        """Return whether the turn was truncated mid-program. Text after a closed code block counts as prose."""
        if not self.is_cut_off:
            return False
        blocks = list(_BLOCK.finditer(without_thoughts(turn_text)))
        return not (blocks and is_closed(blocks[-1]))

    def _extract_code(self, turn_text: str) -> str:
        said = without_thoughts(turn_text)
        blocks = _BLOCK.findall(said)
        # An unlabeled code block after the program usually shows its output.
        for languages in (_PYTHON, ("",)):
            if found := [code for language, code in blocks if language.lower() in languages]:
                return textwrap.dedent(found[-1]) if found[-1][:1] in " \t" else found[-1]
        if not said.strip():
            return ""
        return self._task.starter_code + said if self._config.complete_starter else said

    async def _run(self, call: Call) -> ToolResult:
        if call.name == "submit":
            return await self._try_examples()
        code, stdin = call.arguments["code"], call.arguments.get("stdin", "")
        return await run_python(self._sandbox, code, stdin=stdin, packages=self._config.python_packages)

    async def _judge(self, cases: Sequence[Case]) -> tuple[Verdict, ToolResult]:
        return await judge(
            self._sandbox,
            self._code,
            self._task.function,
            cases,
            case_limit_s=self._config.case_time_limit_s,
            time_limit_s=self._config.cases_time_limit_s,
            packages=self._config.python_packages,
        )

    async def _try_examples(self) -> ToolResult:
        """Run the submission on the examples, and return success or a description of the first failure."""
        if not self._task.examples:
            self._examples_are_right = True
            return ToolResult(ToolStatus.SUCCESS, "", 0.0)
        verdict, run = await self._judge(self._task.examples)
        self._examples_are_right = all(verdict.right)
        if self._examples_are_right:
            return ToolResult(ToolStatus.SUCCESS, "", run.latency_s, 0)
        status = ToolStatus.TIMEOUT if verdict.late else ToolStatus.FAILURE
        return ToolResult(status, verdict.remark, run.latency_s)

    async def _score(self) -> float:
        if not self._code:
            return 0.0
        verdict, run = await self._judge(self._task.hidden)
        reward = verdict.share if self._config.partial_credit else float(all(verdict.right))
        if verdict.late or run.status is ToolStatus.TIMEOUT:
            return graded(reward, Ending.GRADER_TIMEOUT)
        return reward if run.status is ToolStatus.SUCCESS else graded(reward, Ending.BROKE_GRADER)
