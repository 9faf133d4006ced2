"""Merging of system messages as in vLLM's server, so that training and serving see the same prompt."""

from dataclasses import replace
from typing import Final

from executor.tasks.agents.protocols.protocol import ChatMessage, ChatRequest
from executor.tasks.prompts.chat import ChatTokens

SEPARATOR: Final = "separator"
"""A message key that, if set to "", merges a system message without the usual blank line before it."""


def with_system_joined(request: ChatRequest, tokens: ChatTokens) -> ChatRequest:
    """Merge all system messages into one leading message, if the chat template requires it.

    Merging is needed if the template rejects system messages after the first message, or lacks a `developer`
    role that the request uses.
    """
    if not any(message.role == "system" for message in request.messages[1:]):
        return request
    pairs = list(zip(request.messages, request.body["messages"], strict=True))
    lacks_role = any(raw["role"] == "developer" for _, raw in pairs) and not tokens.names_role("developer")
    if not lacks_role and tokens.takes_late_system:
        return request
    text = ""
    for message, raw in pairs:
        if message.role == "system" and message.content:
            text += ("\n\n" if text and raw.get(SEPARATOR) != "" else "") + message.content
    others = [pair for pair in pairs if pair[0].role != "system"]
    return replace(
        request,
        messages=[ChatMessage("system", text), *(message for message, _ in others)],
        body=request.body | {"messages": [{"role": "system", "content": text}, *(raw for _, raw in others)]},
    )
