"""Tool calls read by the engine's own parser, which knows the formats of dozens of model families.

Turns are generated as token ids, so no chat response comes with them. vLLM's derender endpoint makes one of the ids
afterwards. Only the call is taken from it: the context keeps the tokens as they were generated.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from executor.engines.errors import RequestRefused
from executor.environments.base import ParsedCall

DERENDER: Final = "/v1/chat/completions/derender"


@dataclass(frozen=True, slots=True)
class ParseRequest:
    """What a model said in one turn, and the tools that it was offered, in the form of OpenAI's API."""

    token_ids: Sequence[int]
    tools: Sequence[Mapping[str, Any]]


def derender_body(request: ParseRequest) -> dict[str, Any]:
    """For `DERENDER`. Parsers read the chat's tools, not its messages."""
    return {
        "generate_response": {"choices": [{"index": 0, "token_ids": list(request.token_ids)}]},
        "chat_request": {
            "messages": [{"role": "user", "content": ""}],
            "tools": [dict(tool) for tool in request.tools],
            "tool_choice": "auto",
        },
    }


def first_call(answer: Any, base_url: str) -> ParsedCall | None:
    """Of a chat response; None where it has none. Raises RequestRefused for anything else."""
    match answer:
        case {"choices": [{"message": {"tool_calls": [{"function": function}, *_]}}]}:
            match function:
                case {"name": str(name), "arguments": str(arguments)}:
                    return ParsedCall(name, arguments)
        case {"choices": [{"message": {}}]}:
            return None
    raise RequestRefused(f"{base_url}{DERENDER}: answered with no chat response", 200)
