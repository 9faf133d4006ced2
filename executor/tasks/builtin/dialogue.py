"""The shared episode logic of dataset environments: a question, optional tool calls and an answer.

A turn that calls a tool gets the tool's result, as long as turns remain. Any other turn, and the last turn,
is the answer. It is scored as written, unless a token limit cut the answer short.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from executor.tasks.environments.base import (
    End,
    Message,
    Observation,
    ParsedCall,
    StepOutcome,
    ToolCall,
    TurnRules,
)
from executor.tasks.prompts.actions import ANSWER, ActionReader, action_end
from executor.tasks.prompts.tool_calls import Call, Tool, closing_tags, in_order, read_calls, tool_messages
from executor.tasks.tools.result import ToolResult
from libra.config.tasks.parts import DialogueConfig
from libra.core.ids import Ending
from libra.system.tables.names import value_at


def turn_rules_of(config: DialogueConfig, tools: Sequence[Tool] = ()) -> TurnRules:
    """Return the per-turn limits and stop strings for an environment that offers `tools`.

    Without a chat template, generation stops at the closing tag of a tool call.
    """
    stop = () if config.chat else closing_tags(tools)
    return TurnRules(config.max_turn_tokens, config.allowed_characters, stop=stop)


def opening_messages(question: str, chat: Sequence[Message], system_prompt: str) -> tuple[Message, ...]:
    """Return an episode's initial messages: `chat` if given, or else `question` as a user message.

    `system_prompt` is prepended unless there is already a system message.
    """
    messages = tuple(chat) or (Message("user", question),)
    if system_prompt and all(message.role != "system" for message in messages):
        return (Message("system", system_prompt), *messages)
    return messages


def described_tools(
    row_tools: Sequence[Mapping[str, Any]], tools: Sequence[Tool]
) -> tuple[Mapping[str, Any], ...]:
    """Return a dataset row's tool descriptions, followed by the environment's tools that the row omits."""
    named = [value_at(each, "function.name") or each.get("name") for each in row_tools]
    return (*row_tools, *(tool.schema for tool in tools if tool.name not in named))


@dataclass(frozen=True, slots=True)
class Toolbox:
    """The tools that an episode may call, and the function that runs them.

    Attributes:
        result_tag: The tag that wraps tool results in plain-text prompts.
    """

    tools: tuple[Tool, ...] = ()
    run: Callable[[Call], Awaitable[ToolResult]] | None = None
    result_tag: str = "result"


class Dialogue(ActionReader):
    """An episode in which the model answers one question, optionally calling tools first.

    Args:
        score: Computes the reward from the text of the final turn.
        chat: The dataset row's messages, if any. They replace `question` and `instructions`, since a chat
            dataset brings its own instructions.
        row_tools: The dataset row's tool descriptions.
        has_answer_tags: Whether the answer goes in `<answer>` tags.
        is_whole: Returns whether a truncated turn contains its complete answer.
    """

    def __init__(
        self,
        config: DialogueConfig,
        question: str,
        instructions: str,
        toolbox: Toolbox,
        score: Callable[[str], Awaitable[float]],
        chat: Sequence[Message] = (),
        row_tools: Sequence[Mapping[str, Any]] = (),
        *,
        has_answer_tags: bool = False,
        is_whole: Callable[[str], bool] = lambda text: True,
    ) -> None:
        self._has_answer_tags, self._is_whole = has_answer_tags, is_whole
        self.needs_tags = bool(toolbox.tools) and not (config.loose_calls or config.turn_start)
        self._config = config
        built_in = instructions if config.instructions and not chat else ""
        self._messages = opening_messages(question, chat, config.system_prompt or built_in)
        self._toolbox = toolbox
        self._row_tools = tuple(row_tools)
        self._score = score
        self._num_turns = 0

    @property
    def turns_left(self) -> int:
        """The number of turns that the model has left."""
        return self._config.max_turns - self._num_turns

    @property
    def first_prompt(self) -> Observation:
        """The initial prompt, with instructions, tool descriptions and the question."""
        config, tools = self._config, self._toolbox.tools
        if config.chat:
            return Observation(messages=self._messages, tools=described_tools(self._row_tools, tools))
        usage = [tool.plain_usage for tool in tools] if config.instructions else []
        *before, question = (message.content for message in self._messages)
        parts = [part for part in (*before, *usage, question) if part]
        return Observation(text="\n".join([*parts, config.turn_start]), formatted=True)

    def action_end(self, turn_text: str) -> int:
        """Return the index just past the turn's complete tool calls or answer, or 0 if there are none.

        The result is always 0 for an episode without tools.
        """
        if not self._toolbox.tools:
            return 0
        start, names = self._config.turn_start, [tool.name for tool in self._toolbox.tools]
        return max(0, action_end(start + turn_text, names, has_answer=self._has_answer_tags) - len(start))

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        """Return the tool call in the turn's text if turns remain, or else end the episode."""
        return self.step_parsed(turn_text, None)

    def step_parsed(self, turn_text: str, parsed: ParsedCall | None) -> StepOutcome:
        """Return the turn's tool call if turns remain, or else end the episode with this turn as the answer.

        If `parsed` is None, the call is parsed from the text.
        """
        self._num_turns += 1
        call = self._call_in(turn_text, parsed)
        if call and self.turns_left > 0:
            return call
        reason = Ending.TURNS if call and not self._config.loose_calls else ""
        return End(score=lambda: self._score(self._answer_in(turn_text)), reason=reason)

    def observe(self, result: ToolResult) -> Observation | End:
        """Format a tool result as the model's next input, in chat messages or tagged plain text."""
        if self._config.chat:
            return tool_messages(result)
        tag = self._toolbox.result_tag
        return Observation(text=f"\n<{tag}>\n{result.payload.strip()}\n</{tag}>\n{self._config.turn_start}")

    def on_context_full(self) -> End:
        """End an episode whose context is full, and score it as an empty answer."""
        return End(score=lambda: self._score(self._config.turn_start))

    def _answer_in(self, turn_text: str) -> str:
        """Return the text to score: the configured prefix (`turn_start`) followed by the model's final turn.

        If the prefix opens an `<answer>` tag, the model need not close it. A truncated turn with an
        incomplete answer counts as empty.
        """
        start = self._config.turn_start
        text = start + turn_text
        if self.is_cut_off:
            return text if self._is_whole(text) else start
        is_open = self._has_answer_tags and "<answer>" in start and not ANSWER.search(text)
        return f"{text}</answer>" if is_open else text

    def _call_in(self, turn_text: str, parsed: ParsedCall | None) -> ToolCall | None:
        tools, run = self._toolbox.tools, self._toolbox.run
        if not tools or run is None:
            return None
        if self._config.loose_calls:
            first = tools[0]
            return ToolCall(
                first.name, lambda: run(Call(first.name, {next(iter(first.parameters)): turn_text}))
            )
        calls = read_calls(turn_text, tools, parsed, is_cut_off=self.is_cut_off)
        return in_order(calls, run) if calls else None
