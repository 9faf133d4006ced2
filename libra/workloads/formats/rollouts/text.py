"""Parsing of a prompt and completion, given as strings or message lists, into turns."""

import ast
import json
from contextlib import suppress
from typing import Any, Final, Literal, TypeAlias

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.agent_logs import with_items_joined
from libra.workloads.formats.calls import decoded, failure_in
from libra.workloads.formats.messages import (
    BadMessage,
    Message,
    Turn,
    is_message,
    parse_messages,
    parse_rollout,
    text_of,
    turns_of,
)
from libra.workloads.formats.rollouts.speakers import Reply, replies_in
from libra.workloads.formats.tokens import TokenCounter

Speakers: TypeAlias = Literal["output", "generated", "dialogue"]
"""The column mapping key used for the completion, which says whether the model wrote all of it (`generated`),
it includes environment messages (`dialogue`), or this is unknown (`output`).
"""
TOOL_KEYS: Final = ("tools", "tool_defs", "oai_tools", "info.oai_tools")


def stored_messages(value: Any) -> list[Any] | None:
    """Decode a message list, possibly stored as JSON or as pandas CSV text, or return None."""
    value = decoded(value)
    if isinstance(value, str) and value.startswith("[{'"):
        with suppress(ValueError, SyntaxError, RecursionError, MemoryError, TypeError):
            value = ast.literal_eval(value)
        if isinstance(value, str) and "'role': " in value:
            raise BadMessage("a list of messages is stored as text that cannot be read, and not as JSON")
    items = [decoded(item) for item in items_of(value)]
    return with_items_joined(items) if items and is_message(items[0]) else None


def tools_text(record: Any) -> str:
    """Return the record's tool definitions as JSON text, since they count toward the prompt."""
    tools = next(filter(None, (items_of(decoded(value_at(record, path))) for path in TOOL_KEYS)), None)
    return json.dumps(tools, default=str) if tools else ""


class Texts:
    """A parser that splits logged completions into turns and counts their tokens.

    Attributes:
        unclear: A part of the latest completion that either the model or the environment may have written.
        last: The latest prompt and completion as text, or None if the completion is not a single message.
    """

    def __init__(self, counter: TokenCounter, speakers: Speakers = "output") -> None:
        self.counter, self._speakers = counter, speakers
        self.unclear = ""
        self.last: tuple[str, str] | None = None

    def turns(self, prompt: Any, completion: Any, preamble: str = "") -> list[Turn]:
        """Split a completion into turns. Assistant messages within the prompt count as input, not as turns.

        Raises:
            BadMessage: If the prompt or completion is malformed.
        """
        return turns_of(self.messages(prompt, completion, preamble), self.counter)

    def messages(self, prompt: Any, completion: Any, preamble: str = "") -> list[Message]:
        """Return `preamble` and the prompt as one message, followed by the completion's messages.

        Raises:
            BadMessage: If the prompt or completion is malformed.
        """
        self.unclear = ""
        prompt_messages, completion_messages = stored_messages(prompt), stored_messages(completion)
        if completion_messages is None and any(map(is_message, items := items_of(decoded(completion)))):
            completion_messages = items  # `parse_messages` will report which message has no role.
        text = (
            "".join(each.text for each in parse_messages(prompt_messages))
            if prompt_messages
            else text_of(prompt)
        )
        opening = Message("user", preamble + text)
        if completion_messages or completion in ([], "[]"):
            messages = parse_messages(completion_messages or [])
            self.last = (text, messages[0].text) if len(messages) == 1 else None
            return [opening, *messages]
        if len(items_of(completion)) > 1 and isinstance(completion[0], str) and self._speakers == "output":
            raise BadMessage(
                f"its completion is a list of {len(completion)} texts, which may be as many samples or "
                "the parts of one; give each sample a line or a reward of its own, or name the column as generated"
            )
        self.last = text, text_of(completion)
        if self._speakers == "generated":
            return [opening, Message("assistant", text_of(completion))]
        return [opening, *self._split(text, text_of(completion))]

    def _split(self, prompt: str, response: str) -> list[Message]:
        """Split a response into messages at role markers, then split the model's parts at tool results."""
        messages: list[Message] = []
        done = 0
        for reply in replies_in(prompt, response):
            if not reply.is_clear and self._speakers != "dialogue":
                self.unclear = self.unclear or response[reply.start : reply.end]
                continue
            if reply.start > done or not done:
                messages += parse_rollout("", response[done : reply.start])[1:]
            messages.append(_message_of(reply, response[reply.start : reply.end]))
            done = reply.end
        if done < len(response) or not done:
            messages += parse_rollout("", response[done:])[1:]
        return messages


def _message_of(reply: Reply, text: str) -> Message:
    if "<tool_response>" in text:
        results = text[text.index("<tool_response>") :].split("</tool_response>")
        return Message("tool", text, failed=any(map(failure_in, results)))
    body = text.lstrip().partition("\n")[2]
    return Message("user" if reply.role in ("user", "human") else "tool", text, failed=failure_in(body))
