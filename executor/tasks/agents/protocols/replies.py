"""Conversion of model output into an assistant message with tool calls.

Calls come from the inference engine's tool parser if the run has one, and otherwise from the text (see
`executor.tasks.prompts.written_calls`). A malformed call stays in the message content. Validating a call's
arguments is left to the agent.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from executor.tasks.agents.protocols.protocol import ChatMessage, ChatRequest, decoded
from executor.tasks.environments.base import ParsedCall
from executor.tasks.prompts.written_calls import written_calls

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
    schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
    found = [each for each in written_calls(text, schemas, parsed, is_cut_off=is_cut_off) if not each.problem]
    if not found:
        return ChatMessage("assistant", text)
    calls = [
        (name, given if isinstance(given, str) else json.dumps(given, ensure_ascii=False))
        for _, name, given, _ in found
    ]
    content = text[: found[0].start].rstrip()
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
