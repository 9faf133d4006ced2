"""The `arithmetic` environment, in which the model solves expressions with a calculator tool."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from executor.tasks.environments.base import End, Message, Observation, StepOutcome, Task, ToolCall, TurnRules
from executor.tasks.prompts.actions import ANSWER, ActionReader, action_end
from executor.tasks.prompts.tool_calls import HALF_CALL, Parameter, Tool, failed_call
from executor.tasks.prompts.written_calls import TAGGED, without_thoughts, written_calls
from executor.tasks.tools.calculator import CalculatorError, evaluate
from executor.tasks.tools.python_tool import calculate
from executor.tasks.tools.result import ToolResult
from executor.tasks.tools.sandbox import Sandbox
from libra.config.tasks.questions import ArithmeticConfig
from libra.core.ids import Ending, ToolStatus
from libra.core.streams import stream

TOOL_NAME: Final = "calculator"
_MAX_SHOWN_CHARACTERS = 400
_SYSTEM = "Compute what you are asked with the calculator. Then say the result in <answer></answer>, as digits only."
_CALCULATOR: Final = Tool(
    TOOL_NAME, "Value of an arithmetic expression.", {"expression": Parameter("such as (3+4)*12")}
)


class Arithmetic:
    """A multi-turn environment in which the model solves arithmetic problems with a calculator tool.

    In each turn but the last, the model writes an expression. The calculator evaluates it in a separate
    process, and the next turn sees the result or error. The last turn is the answer, unless
    `<answer>...</answer>` comes earlier.

    A call is Qwen-style JSON in `<tool_call>` tags, with `name` and `arguments.expression`. Any other
    complete turn goes to the calculator unchanged, which rejects it unless it is a valid expression. Even a
    random model thus makes real calls, and restricting its characters (`turn_rules`) makes some succeed.
    """

    def __init__(self, config: ArithmeticConfig) -> None:
        self.config = config
        self.turn_rules = TurnRules(config.max_turn_tokens, config.allowed_characters)
        # The model writes expressions and no code, so no host is refused.
        self.sandbox = Sandbox(replace(config.sandbox, allow_unconfined=True))
        rng = stream(config.task_seed, "environment.arithmetic")
        # The problems may include duplicates.
        self.tasks = tuple(_make_task(config, prompt_id, rng) for prompt_id in range(config.num_tasks))

    def reset(self, task: Task, rng: np.random.Generator) -> "ArithmeticEpisode":
        """Start an episode for `task`."""
        return ArithmeticEpisode(self.config, self.sandbox, task, rng)


class ArithmeticEpisode(ActionReader):
    """An episode that solves one arithmetic problem."""

    def __init__(
        self, config: ArithmeticConfig, sandbox: Sandbox, task: Task, rng: np.random.Generator
    ) -> None:
        self._config = config
        self._sandbox = sandbox
        self._task = task
        self._rng = rng
        self._num_turns = 0
        self._num_successes = 0
        self.needs_tags = config.chat and not config.allowed_characters

    @property
    def first_prompt(self) -> Observation:
        """The problem, as plain text or chat messages."""
        if not self._config.chat:
            return Observation(text=f"{self._task.text}=?\n")
        messages = (Message("system", _SYSTEM), Message("user", f"What is {self._task.text}?"))
        return Observation(messages=messages, tools=(_CALCULATOR.schema,))

    def action_end(self, turn_text: str) -> int:
        """Return the index just past the turn's tool calls or answer, or 0 if absent or unclosed."""
        return action_end(turn_text, (), has_answer=True)

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        """Score the turn if it is the final answer, and otherwise return a calculator call."""
        self._num_turns += 1
        turn_text = without_thoughts(turn_text)
        tagged = ANSWER.search(turn_text)
        if tagged or self._num_turns >= self._config.max_turns:
            reason = Ending.TURNS if not tagged and TAGGED.search(turn_text) else ""
            bare = "" if self.is_cut_off else turn_text
            return End(self._reward(tagged[1] if tagged else bare), reason=reason)
        if self.is_cut_off and "</tool_call>" not in turn_text:
            return failed_call(TOOL_NAME, HALF_CALL.reason)
        slow = self._rng.random() < self._config.slow_call_share
        sleep_s = self._config.slow_call_s if slow else 0.0
        return ToolCall(TOOL_NAME, partial(self._calculate, read_expression(turn_text), sleep_s))

    def observe(self, result: ToolResult) -> Observation:
        """Format the calculator's result as the next observation."""
        payload = result.payload.strip()[:_MAX_SHOWN_CHARACTERS]
        if self._config.chat:
            return Observation(messages=(Message("tool", payload),))
        return Observation(text=f"\n={payload}\n")

    def on_context_full(self) -> End:
        """End an episode that ran out of context, scoring it as an empty answer."""
        self._num_turns += 1
        return End(self._reward(""))

    async def _calculate(self, expression: str, sleep_s: float) -> ToolResult:
        result = await calculate(self._sandbox, expression, sleep_s=sleep_s)
        self._num_successes += result.status is ToolStatus.SUCCESS
        return result

    def _reward(self, answer: str) -> float:
        num_calls = self._num_turns - 1
        share = self._config.answer_share
        calls = self._num_successes / num_calls if num_calls else 0.0
        return share * answer_credit(answer, self._task.answer) + (1 - share) * calls


def read_expression(turn_text: str) -> str:
    """Return the expression from a well-formed calculator call, or else the whole turn text."""
    call = next(written_calls(turn_text, {TOOL_NAME: _CALCULATOR.json_schema}), None)
    if call is None or call.name != TOOL_NAME or not isinstance(call.arguments, dict):
        return turn_text
    expression = call.arguments.get("expression")
    return expression if isinstance(expression, str) else turn_text


def answer_credit(said: str, meant: str) -> float:
    """Return 1 if the answer `said` equals the correct number `meant`, or else partial credit.

    Partial credit is half the fraction of positions whose characters match.
    """
    said = said.strip()
    try:
        if float(said) == float(meant):
            return 1.0
    except ValueError:  # Not a number.
        pass
    right = sum(a == b for a, b in zip(said, meant, strict=False))
    return 0.5 * right / max(len(said), len(meant))


def _make_task(config: ArithmeticConfig, prompt_id: int, rng: np.random.Generator) -> Task:
    operands = rng.integers(0, config.max_operand, size=config.num_operands, endpoint=True)
    signs = rng.integers(0, len(config.operators), size=config.num_operands - 1)
    parts = [str(operands[0])]
    for sign, operand in zip(signs, operands[1:], strict=True):
        parts += [config.operators[sign], str(operand)]
    text = "".join(parts)
    try:
        return Task(prompt_id, text, str(evaluate(text)))
    except CalculatorError as error:
        raise ValueError(f"num_operands or max_operand is too large: {error}") from error
