"""The tool call in what a model wrote: one description of a tool, and the ways in which models are taught to
call it.

A tool is described to the model's chat template as OpenAI's API does (`Tool.schema`); the template tells the
model how to write a call. One that the engine's parser has found is only checked here. Otherwise, read are

- JSON in `<tool_call>` tags, with `name` and `arguments` or `parameters` (Qwen 2.5 and 3, Hermes);
- `<function=name><parameter=key>value</parameter></function>`, with or without these tags (Qwen3-Coder, R2E-Gym);
- such a JSON object that is all the model says (Llama 3);
- `<name>value</name>` for a tool's first parameter: plain text, for models without a template (Search-R1).

Guarantees that a turn's calls run in order; that what a model only thinks (`<think>`) is no call; that tags
inside an argument's value are part of the value; that half a call is not carried out; and
that a call which cannot be carried out, whatever is wrong with it, is a `BadCall` that says why: a failed
call, never an error.
"""

import contextlib
import json
import math
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any, Final, Literal, TypeAlias

from executor.tasks._prompts.tags import masked
from executor.tasks.environments.base import Message, Observation, ParsedCall, ToolCall, call_tool
from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus

INVALID: Final = "invalid"
"""Stands for the tool's name where a call names none that there is."""
MAX_CALLS: Final = 8
"""Calls that one turn may make."""
THOUGHT = re.compile(r"<think>.*?(?:</think>|\Z)", re.DOTALL)
TAGGED = re.compile(r"<tool_call>(.*?)(?:</tool_call>|\Z)", re.DOTALL)
FUNCTION = re.compile(r"<function=([^>\n]*)>(.*?)(?:</function>|\Z)", re.DOTALL)
PARAMETER = re.compile(r"<parameter=([^>\n]*)>(.*?)</parameter>", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Parameter:
    """type: as JSON Schema names it."""

    description: str
    type: Literal["string", "integer", "number", "boolean", "array"] = "string"
    required: bool = True


@dataclass(frozen=True, slots=True)
class Tool:
    """What a model is told of a tool. The first parameter is the one that `<name>value</name>` gives."""

    name: str
    description: str
    parameters: Mapping[str, Parameter]

    @property
    def schema(self) -> dict[str, Any]:
        """For `Observation.tools`: a function in the form of OpenAI's API."""
        properties = {
            name: {"type": parameter.type, "description": parameter.description}
            for name, parameter in self.parameters.items()
        }
        required = [name for name, parameter in self.parameters.items() if parameter.required]
        parameters = {"type": "object", "properties": properties, "required": required}
        function = {"name": self.name, "description": self.description, "parameters": parameters}
        return {"type": "function", "function": function}

    @property
    def plain_usage(self) -> str:
        """How to call it, for a model without a chat template."""
        first = next(iter(self.parameters))
        return f"{self.description} To do so, write <{self.name}>{first}</{self.name}>."


@dataclass(frozen=True, slots=True)
class Call:
    """A call that can be carried out: its arguments have the parameters' names and types."""

    name: str
    arguments: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class BadCall:
    """A call that cannot. name: of the tool that it names, else `INVALID`."""

    name: str
    reason: str


ReadCall: TypeAlias = Call | BadCall
HALF_CALL: Final = BadCall(INVALID, "the turn ended before the call did; write it again, more briefly")


def read_call(turn_text: str, tools: Sequence[Tool], parsed: ParsedCall | None = None) -> ReadCall | None:
    """The first call in a turn; None where the turn calls nothing. parsed: what the engine found in it."""
    return next(iter(read_calls(turn_text, tools, parsed)), None)


def read_calls(
    turn_text: str, tools: Sequence[Tool], parsed: ParsedCall | None = None, *, is_cut_off: bool = False
) -> list[ReadCall]:
    """The calls of a turn, in order. After `MAX_CALLS`, one `BadCall` stands for all the others.

    is_cut_off: a limit ended the turn. A model that ends it itself may leave out the last `</tool_call>`.
    """
    known = {tool.name: tool for tool in tools}
    calls = list(islice(_calls_in(turn_text, known, parsed, is_cut_off), MAX_CALLS + 1))
    if len(calls) > MAX_CALLS:
        calls[-1] = BadCall(INVALID, f"only the first {MAX_CALLS} calls of a turn are run")
    return calls


def call_patterns(tool_names: Iterable[str]) -> tuple[re.Pattern[str], ...]:
    """Return a pattern for each format. A call that is not closed matches up to the end of the text."""
    names = "|".join(map(re.escape, tool_names)) or "(?!)"
    return TAGGED, FUNCTION, re.compile(rf"<({names})>(.*?)(?:</\1>|\Z)", re.DOTALL)


def is_closed(match: re.Match[str]) -> bool:
    """Whether a closing tag follows the last group of a call's pattern."""
    return match.end(match.re.groups) < match.end()


def _calls_in(
    turn_text: str, known: Mapping[str, Tool], parsed: ParsedCall | None, is_cut_off: bool
) -> Iterator[ReadCall]:
    """The first call sets the format, so that tags in its arguments or in the prose after it are no calls."""
    if parsed is not None:
        for each in (parsed, *parsed.following):
            yield _read_object({"name": each.name, "arguments": each.arguments or {}}, known)
        return
    said, hidden = _said(turn_text, known)
    firsts = [match for pattern in call_patterns(known) if (match := pattern.search(hidden))]
    if not firsts:
        if bare := _read_bare(said, known):
            yield bare
        return
    pattern = min(firsts, key=lambda match: match.start()).re
    for number, match in enumerate(pattern.finditer(hidden)):
        if is_cut_off and not is_closed(match):
            yield HALF_CALL
        elif pattern is TAGGED:
            yield _read_tagged(match, said, known)
        elif pattern is FUNCTION:
            yield _read_function(match, said, known)
        elif is_closed(match):
            yield _read_plain(known[match[1]], said[slice(*match.span(2))])
        elif not number:
            yield HALF_CALL


def tool_call(
    turn_text: str,
    tools: Sequence[Tool],
    run: Callable[[Call], Awaitable[ToolResult]],
    parsed: ParsedCall | None = None,
    *,
    is_cut_off: bool = False,
) -> ToolCall | None:
    """What `EnvironmentEpisode.step` returns for a turn that calls tools: `run` carries out good calls only."""
    calls = read_calls(turn_text, tools, parsed, is_cut_off=is_cut_off)
    return in_order(calls, run) if calls else None


def in_order(calls: Sequence[ReadCall], run: Callable[[Call], Awaitable[ToolResult]]) -> ToolCall:
    """Join a turn's calls into one, which has the first one's name and succeeds if all do."""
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
        return replace(deciding, payload="\n".join(parts), latency_s=latency_s, parts=parts)

    return steps[0] if len(steps) == 1 else ToolCall(steps[0].name, run_all)


def tool_messages(result: ToolResult) -> Observation:
    """Return one chat message for each call of the turn."""
    return Observation(messages=tuple(Message("tool", part) for part in result.parts or (result.payload,)))


def failed_call(name: str, reason: str) -> ToolCall:
    """A call that fails at once, and tells the model why."""

    async def fail() -> ToolResult:
        return ToolResult(ToolStatus.FAILURE, f"[no call of a tool: {reason}]", 0.0)

    return ToolCall(name, fail)


def without_thoughts(turn_text: str) -> str:
    """What a model says aloud. Some templates open the first thought themselves, so only its end may be here."""
    return _said(turn_text, ())[0]


def _said(turn_text: str, tool_names: Iterable[str]) -> tuple[str, str]:
    """Return the text without thoughts, and the same with the tags in argument values hidden."""
    hidden = masked(turn_text, tool_names)
    edges = [0, *(edge for match in THOUGHT.finditer(hidden) for edge in match.span()), len(hidden)]
    spans = list(zip(edges[::2], edges[1::2], strict=True))
    said, hidden = ("".join(text[start:end] for start, end in spans) for text in (turn_text, hidden))
    before, end, _ = hidden.partition("</think>")
    start = len(before + end) if end else 0
    return said[start:], hidden[start:]


def without_open_thought(turn_text: str) -> str:
    """Return the text without a last thought that was never closed."""
    before, end, rest = masked(turn_text).rpartition("</think>")
    return turn_text[: len(before + end + rest.partition("<think>")[0])]


def unfinished_thought(turn_text: str) -> BadCall | None:
    """Return a failed call for a turn that ends inside a thought, so that it does not count as handing in."""
    if without_open_thought(turn_text) == turn_text:
        return None
    return BadCall(INVALID, "the turn ended inside a thought; think more briefly")


def closing_tags(tools: Sequence[Tool]) -> tuple[str, ...]:
    """Return stop strings for plain-text calls. Without them a base model goes on to invent the tool's result."""
    return tuple(f"</{tool.name}>" for tool in tools)


def _read_tagged(match: re.Match[str], said: str, known: Mapping[str, Tool]) -> ReadCall:
    """match: in the masked text, whose positions are those of `said`."""
    if function := FUNCTION.search(match.string, *match.span(1)):
        runs_on = not is_closed(match) and match.string[function.end() :].strip()
        return HALF_CALL if runs_on else _read_function(function, said, known)
    try:
        call = json.loads(said[slice(*match.span(1))])
    except (ValueError, RecursionError):
        return BadCall(INVALID, "what stands in <tool_call> is no JSON")
    return _read_object(call, known)


def _read_object(call: Any, known: Mapping[str, Tool]) -> ReadCall:
    if not isinstance(call, dict) or not isinstance(call.get("name"), str):
        return BadCall(INVALID, "a call is a JSON object with name and arguments")
    arguments = call.get("arguments", call.get("parameters", {}))
    if isinstance(arguments, str):  # as OpenAI's API writes them
        with contextlib.suppress(ValueError, RecursionError):
            arguments = json.loads(arguments)
    return _checked(call["name"], arguments, known)


def _read_function(match: re.Match[str], said: str, known: Mapping[str, Tool]) -> ReadCall:
    if not is_closed(match):
        return HALF_CALL
    # A value stands on lines of its own; the line breaks around it are not part of it.
    arguments = {
        each[1]: said[slice(*each.span(2))].removeprefix("\n").removesuffix("\n")
        for each in PARAMETER.finditer(match.string, *match.span(2))
    }
    return _checked(match[1].strip(), arguments, known)


def _read_plain(tool: Tool, value: str) -> ReadCall:
    return _checked(tool.name, {next(iter(tool.parameters)): value.strip()}, {tool.name: tool})


def _read_bare(said: str, known: Mapping[str, Tool]) -> ReadCall | None:
    """A JSON object that names a tool; any other text is something that the model says."""
    if not said.lstrip().startswith("{"):
        return None
    try:
        call = json.loads(said)
    except (ValueError, RecursionError):
        return None
    return _read_object(call, known) if isinstance(call, dict) and str(call.get("name")) in known else None


def _checked(name: str, arguments: Any, known: Mapping[str, Tool]) -> ReadCall:
    tool = known.get(name)
    if tool is None:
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
        try:
            converted[key] = _converted(value, parameter.type)
        except (ValueError, RecursionError):
            return BadCall(name, f"{key} must be of type {parameter.type}")
    for key, parameter in tool.parameters.items():
        if parameter.required and key not in converted:
            return BadCall(name, f"{name} needs {key}")
    return Call(name, converted)


def _converted(value: Any, kind: str) -> Any:
    """The value as a parameter of this type; tags give text only. Raises ValueError."""
    if isinstance(value, str) and kind != "string":
        value = json.loads(value.lower() if kind == "boolean" else value)  # Models write Python's True too.
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    fits = {
        "string": isinstance(value, str),
        "integer": is_number and isinstance(value, int),
        "number": is_number,
        "boolean": isinstance(value, bool),
        "array": isinstance(value, list),
    }
    if not fits[kind]:
        raise ValueError(kind)
    return value
