"""The tools of built-in tasks: their definitions, and the validation and running of the model's calls.

Tools are passed to the chat template in OpenAI's format (`Tool.schema`), and the template tells the model how
to write a call. A turn's calls run in order, and incomplete calls never run. An invalid call never raises: it
becomes a `BadCall` with the reason.
"""

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any, Final, Literal, TypeAlias

from executor.tasks.environments.base import Message, Observation, ParsedCall, ToolCall, call_tool
from executor.tasks.prompts.written_calls import (
    UNFINISHED,
    WrittenCall,
    typed_argument,
    without_open_thought,
    written_calls,
)
from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus

INVALID: Final = "invalid"
"""The placeholder tool name for a call that specifies no known tool."""
MAX_CALLS: Final = 8
"""The maximum number of tool calls per turn."""
_TYPES: Final = {
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "array": (list,),
}


@dataclass(frozen=True, slots=True)
class Parameter:
    """A tool parameter, with its JSON Schema type."""

    description: str
    type: Literal["string", "integer", "number", "boolean", "array"] = "string"
    required: bool = True


@dataclass(frozen=True, slots=True)
class Tool:
    """A tool definition as shown to the model.

    A model without a chat template calls the tool as `<name>value</name>`, which sets the first parameter.
    """

    name: str
    description: str
    parameters: Mapping[str, Parameter]

    @property
    def json_schema(self) -> dict[str, Any]:
        """The JSON Schema of the tool's parameters."""
        properties = {
            name: {"type": parameter.type, "description": parameter.description}
            for name, parameter in self.parameters.items()
        }
        required = [name for name, parameter in self.parameters.items() if parameter.required]
        return {"type": "object", "properties": properties, "required": required}

    @property
    def schema(self) -> dict[str, Any]:
        """The tool definition in OpenAI's function format, for `Observation.tools`."""
        function = {"name": self.name, "description": self.description, "parameters": self.json_schema}
        return {"type": "function", "function": function}

    @property
    def plain_usage(self) -> str:
        """Prompt text that explains how to call the tool, for a model without a chat template."""
        first = next(iter(self.parameters))
        return f"{self.description} To do so, write <{self.name}>{first}</{self.name}>."


@dataclass(frozen=True, slots=True)
class Call:
    """A valid tool call, whose arguments match the names and types of the tool's parameters."""

    name: str
    arguments: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class BadCall:
    """An invalid tool call, with the reason why it cannot run.

    Attributes:
        name: The tool's name, or `INVALID` if unknown.
    """

    name: str
    reason: str


ReadCall: TypeAlias = Call | BadCall
HALF_CALL: Final = BadCall(INVALID, UNFINISHED)


def read_calls(
    turn_text: str, tools: Sequence[Tool], parsed: ParsedCall | None = None, *, is_cut_off: bool = False
) -> list[ReadCall]:
    """Parse a turn's tool calls in order, replacing any beyond `MAX_CALLS` with a single `BadCall`.

    Args:
        parsed: The calls that the inference engine already parsed, if any.
        is_cut_off: Whether a length limit truncated the turn. Only an untruncated turn may omit its last
            `</tool_call>`.
    """
    known = {tool.name: tool for tool in tools}
    schemas = {tool.name: tool.json_schema for tool in tools}
    written = written_calls(turn_text, schemas, parsed, is_cut_off=is_cut_off, reads_plain=True)
    calls = [_validate_call(each, known) for each in islice(written, MAX_CALLS + 1)]
    if len(calls) > MAX_CALLS:
        calls[-1] = BadCall(INVALID, f"only the first {MAX_CALLS} calls of a turn are run")
    return calls


def in_order(calls: Sequence[ReadCall], run: Callable[[Call], Awaitable[ToolResult]]) -> ToolCall:
    """Combine calls into one `ToolCall` that runs them in order and succeeds only if all do.

    The combined call has the first call's name.
    """
    steps = [
        failed_call(call.name, call.reason)
        if isinstance(call, BadCall)
        else ToolCall(call.name, partial(run, call))
        for call in calls
    ]

    async def run_all() -> ToolResult:
        results = [await call_tool(step, math.inf) for step in steps]
        deciding = next((each for each in results if each.status is not ToolStatus.SUCCESS), results[-1])
        parts = tuple(each.payload for each in results)
        latency_s = sum(each.latency_s for each in results)
        error = next((each.error for each in results if each.error), None)
        return replace(deciding, payload="\n".join(parts), latency_s=latency_s, parts=parts, error=error)

    return steps[0] if len(steps) == 1 else ToolCall(steps[0].name, run_all)


def tool_messages(result: ToolResult) -> Observation:
    """Return an observation with one tool message for each call's result."""
    return Observation(messages=tuple(Message("tool", part) for part in result.parts or (result.payload,)))


def failed_call(name: str, reason: str) -> ToolCall:
    """Return a tool call that fails immediately and shows `reason` to the model."""

    async def fail() -> ToolResult:
        return ToolResult(ToolStatus.FAILURE, f"[no call of a tool: {reason}]", 0.0)

    return ToolCall(name, fail)


def unfinished_thought(turn_text: str) -> BadCall | None:
    """Return a `BadCall` if the turn ends inside `<think>`, or else None.

    Without this, such a turn would have no tool call and so count as submitting the solution.
    """
    if without_open_thought(turn_text) == turn_text:
        return None
    return BadCall(INVALID, "the turn ended inside a thought; think more briefly")


def closing_tags(tools: Sequence[Tool]) -> tuple[str, ...]:
    """Return the tools' closing tags, for use as stop strings with plain-text calls.

    Without them, a base model continues and hallucinates the tool result.
    """
    return tuple(f"</{tool.name}>" for tool in tools)


def _validate_call(call: WrittenCall, known: Mapping[str, Tool]) -> ReadCall:
    _, name, arguments, problem = call
    if problem:
        return BadCall(INVALID, problem)
    if (tool := known.get(name)) is None:
        return BadCall(INVALID, f"there is no tool {name[:80]!r}; there is {', '.join(known)}")
    if not isinstance(arguments, dict):
        return BadCall(name, "its arguments are no JSON object")
    converted: dict[str, Any] = {}
    for key, value in arguments.items():
        parameter = tool.parameters.get(key)
        if parameter is None:
            return BadCall(
                name, f"{name} has no parameter {str(key)[:80]!r}; it has {', '.join(tool.parameters)}"
            )
        # In JSON too, models quote numbers and booleans.
        converted[key] = typed_argument(value, tool.json_schema, key) if isinstance(value, str) else value
        if type(converted[key]) not in _TYPES[parameter.type]:
            return BadCall(name, f"{key} must be of type {parameter.type}")
    for key, parameter in tool.parameters.items():
        if parameter.required and key not in converted:
            return BadCall(name, f"{name} needs {key}")
    return Call(name, converted)
