"""Conversion of model output into an assistant message with tool calls.

Calls come from the inference engine's tool parser if the run has one, and otherwise from the text (see
`executor.tasks._prompts.tool_calls`). A malformed call stays in the message content. Validating a call's
arguments is left to the agent.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from executor.tasks._agents.protocols.protocol import ChatMessage, ChatRequest, decoded
from executor.tasks._prompts.tags import masked
from executor.tasks._prompts.tool_calls import FUNCTION, PARAMETER, TAGGED, is_closed
from executor.tasks.environments.base import ParsedCall

_Tools = Sequence[Mapping[str, Any]]


def reply_of(
    text: str, request: ChatRequest, parsed: ParsedCall | None, *, is_cut_off: bool = False
) -> ChatMessage:
    """Convert generated text into an assistant message with its tool calls.

    As in OpenAI's API, the text is truncated before the first stop string.

    Args:
        is_cut_off: Whether a length limit truncated the turn. If so, an unclosed call is ignored.
    """
    if stop := first_stop(text, request):
        text, parsed = text.partition(stop)[0], None
    if not (tools := request.callable_tools):
        return ChatMessage("assistant", text)
    hidden = masked(text)
    before, closing, _ = hidden.rpartition("</think>")
    start = len(before + closing)
    end = len(hidden) if (opening := hidden.find("<think>", start)) < 0 else opening
    if is_cut_off:
        end = next((each.start() for each in TAGGED.finditer(hidden, start, end) if not is_closed(each)), end)
    found = list(_calls_in(text[start:end], hidden[start:end], tools))
    calls = [(name, arguments) for _, name, arguments in found]
    if parsed is not None:
        calls = [(each.name, each.arguments) for each in (parsed, *parsed.following)]
    if not calls:
        return ChatMessage("assistant", text)
    content = text[: start + (found[0][0] if found else 0)].rstrip()
    is_single = request.body.get("parallel_tool_calls") is False
    return ChatMessage("assistant", content, tuple(calls[:1] if is_single else calls))


def first_stop(text: str, request: ChatRequest) -> str:
    """Return the request's stop string that comes first in the text, or an empty string."""
    return min((stop for stop in request.stop if stop in text), key=text.find, default="")


def fits_its_tool(name: str, arguments: str, tools: _Tools) -> bool:
    """Return whether a call is to an offered tool, with all required arguments and no unknown ones.

    The arguments must be a JSON object.
    """
    function = next((tool["function"] for tool in tools if tool["function"]["name"] == name), None)
    if function is None or not isinstance(given := decoded(arguments), dict):
        return False
    try:
        schema = function.get("parameters") or {}
        return set(schema.get("required", ())) <= set(given) <= set(schema.get("properties", given))
    except (TypeError, AttributeError):  # The schema is malformed.
        return True


def _calls_in(said: str, hidden: str, tools: _Tools) -> Iterator[tuple[int, str, str]]:
    """Yield the position, name and arguments of each tool call in the model output `said`.

    Args:
        hidden: A copy of `said` with each `<` inside argument values replaced, for finding the real tags.
    """
    schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
    blocks = [(match.start(), *match.span(1)) for match in TAGGED.finditer(hidden)]
    blocks = blocks or [(match.start(), *match.span()) for match in FUNCTION.finditer(hidden)]
    for position, start, end in blocks or [(0, 0, len(said))]:
        if function := FUNCTION.search(hidden, start, end):
            name = function[1].strip()
            values = {
                each[1]: _typed(said[slice(*each.span(2))], schemas.get(name), each[1])
                for each in PARAMETER.finditer(hidden, *function.span(2))
            }
            if function[0].endswith("</function>"):
                yield position, name, json.dumps(values, ensure_ascii=False)
        elif isinstance(call := decoded(said[start:end]), dict) and isinstance(name := call.get("name"), str):
            arguments = call.get("arguments", call.get("parameters", {}))
            if blocks or name in schemas:
                as_text = (
                    arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
                )
                yield position, name, as_text


def _typed(text: str, schema: Any, parameter: str) -> Any:
    """Convert an XML-style argument, which is always text, to the type in the tool's schema."""
    text = text.removeprefix("\n").removesuffix("\n")
    try:
        described = schema["properties"][parameter]
        return text if '"string"' in json.dumps(described.get("type") or described) else decoded(text)
    except (TypeError, KeyError, AttributeError):
        return text
