"""Turns what the model wrote into an assistant message with tool calls.

The engine's parser decides if the run has one. Otherwise the formats of `executor.tasks._prompts.tool_calls` are
read, but a call is not checked against its tool: the agent does that. A malformed call stays in the content.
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
    """Return the answer to a request. As in OpenAI's API, it ends before the request's first stop string.

    is_cut_off: a limit ended the turn, so a call that is not closed is none.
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
    """Whether a call names an offered tool, and has an object with its required arguments and no unknown ones."""
    function = next((tool["function"] for tool in tools if tool["function"]["name"] == name), None)
    if function is None or not isinstance(given := decoded(arguments), dict):
        return False
    try:
        schema = function.get("parameters") or {}
        return set(schema.get("required", ())) <= set(given) <= set(schema.get("properties", given))
    except (TypeError, AttributeError):  # The schema is malformed.
        return True


def _calls_in(said: str, hidden: str, tools: _Tools) -> Iterator[tuple[int, str, str]]:
    """Yield each call's position, name and arguments. hidden: `said` with the tags inside values masked."""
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
    """Tags carry only text, so the tool's schema says whether it stands for another type."""
    text = text.removeprefix("\n").removesuffix("\n")
    try:
        described = schema["properties"][parameter]
        return text if '"string"' in json.dumps(described.get("type") or described) else decoded(text)
    except (TypeError, KeyError, AttributeError):
        return text
