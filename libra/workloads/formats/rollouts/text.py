"""Parsing of a prompt and completion, given as strings or message lists, into turns."""

import ast
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.agent_logs import with_items_joined
from libra.workloads.formats.messages import (
    BadMessage,
    Marks,
    Message,
    Turn,
    decoded,
    failure_in,
    is_message,
    parse_messages,
    parse_rollout,
    text_of,
    turns_of,
)
from libra.workloads.formats.tokens import TokenCounter

_ROLES: Final = "user|tool|ipython|observation|environment|system"
_SPECIAL_OPENING: Final = re.compile(
    rf"\n?(?:(?:<\|im_start\|>|<\|start_header_id\|>|<start_of_turn>)({_ROLES})|<[|\uff5c]({_ROLES})[|\uff5c]>)",
    re.I,
)
_SPECIAL_MARKS: Final = Marks("<|", "<\uff5c", "<s", "<S")
_SPECIAL_CLOSING: Final = re.compile(
    r"(?:<\|im_start\|>assistant|<\|start_header_id\|>assistant<\|end_header_id\|>|<start_of_turn>model"
    r"|<[|\uff5c]assistant[|\uff5c]>)\n*",
    re.I,
)
_BARE_OPENING: Final = re.compile(rf"({_ROLES})\n")
"""Matches a role marker that was decoded without its special tokens. It may directly follow the model's last word."""
_BARE_CLOSING: Final = {
    "assistant": re.compile(r"\nassistant\n+|assistant\n\n"),
    "model": re.compile(r"\nmodel\n+"),
}
_ASSISTANT_HEADER: Final = re.compile(r"(assistant|model)\n+(?:<think>\s*(?:</think>\s*)?)?[^\n]{0,80}\Z")
"""Matches the assistant header at the end of a prompt, which shows the chat template's name for that role."""
_TRANSCRIPT_REPLY: Final = re.compile(
    r"\n(User|Human|Observation|Environment):.*?\n(?:Assistant|AI): ?", re.S
)
"""Matches a reply in a plain-text transcript, which a model without a chat template may also generate itself."""

Speakers: TypeAlias = Literal["output", "generated", "dialogue"]
"""The column mapping key used for the completion, which says whether the model wrote all of it (`generated`),
it includes environment messages (`dialogue`), or this is unknown (`output`).
"""
TOOL_KEYS: Final = ("tools", "tool_defs", "oai_tools", "info.oai_tools")


class Reply(NamedTuple):
    """The character range of an environment message within a response, including its role markers.

    Attributes:
        is_clear: False if the model might have generated this text.
    """

    start: int
    end: int
    role: str
    is_clear: bool = True


def _replies_in(prompt: str, response: str) -> list[Reply]:
    """Return the ranges of a decoded response that the environment wrote, in order."""
    if special := list(_replies_by_special_tokens(response)):
        return special
    header = _ASSISTANT_HEADER.search(prompt[-200:])
    if bare := list(
        _replies_by_role_names(response, header[1] if header else "assistant", is_template=header is not None)
    ):
        return bare
    # Searching beyond the last closing would take quadratic time.
    last = max(response.rfind("\nAssistant:"), response.rfind("\nAI:"))
    end = response.find(":", last) + 2 if last >= 0 else 0
    return [
        Reply(*found.span(), found[1].lower(), False)
        for found in _TRANSCRIPT_REPLY.finditer(response, 0, end)
    ]


def _replies_by_special_tokens(response: str) -> Iterator[Reply]:
    done = 0
    first = _SPECIAL_MARKS.first_in(response)
    while opening := _SPECIAL_OPENING.search(response, max(done, first - 1)):
        closing = _SPECIAL_CLOSING.search(response, opening.end())
        done = closing.end() if closing else len(response)
        yield Reply(opening.start(), done, (opening[1] or opening[2]).lower())


def _replies_by_role_names(response: str, speaker: str, *, is_template: bool) -> Iterator[Reply]:
    """Yield the environment's messages in a response that was decoded without special tokens.

    Only bare role names, such as `user`, delimit the messages.

    Args:
        speaker: The model's role name.
        is_template: Whether the prompt ends in that role name, which indicates a chat template. If so, a
            final message that was cut off is also yielded.
    """
    if speaker not in response and "user\n" not in response:  # This test is far cheaper than the patterns.
        return
    done = searched = 0
    for closing in _BARE_CLOSING[speaker].finditer(response):
        openings = list(_BARE_OPENING.finditer(response, searched, closing.start() + 1))
        searched = closing.end()
        marked = [each for each in openings if _is_role_marker(response, each)]
        if not openings:
            continue
        first = (marked or openings)[0]
        yield Reply(_start(response, first), closing.end(), first[1], bool(marked) or len(openings) == 1)
        done = closing.end()
    last = next(
        (each for each in _BARE_OPENING.finditer(response, done) if _is_role_marker(response, each)), None
    )
    if last and is_template and (done or last[1] == "user"):  # The response was cut off within a reply.
        yield Reply(_start(response, last), len(response), last[1])


def _is_role_marker(response: str, opening: re.Match[str]) -> bool:
    """Return whether a matched role name is a real role marker rather than a word in a sentence.

    A real marker is on its own line or precedes a tool result.
    """
    is_alone = response[opening.start() - 1 : opening.start()] == "\n"
    return is_alone or response.startswith("<tool_response>", opening.end())


def _start(response: str, opening: re.Match[str]) -> int:
    return opening.start() - (response[opening.start() - 1 : opening.start()] == "\n")


def stored_messages(value: Any) -> list[Any] | None:
    """Decode a message list, also from JSON or pandas CSV text (`BadMessage` if corrupt), or return None."""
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
        last: The latest prompt and completion as text, or None if the completion lists several messages or none.
    """

    def __init__(self, counter: TokenCounter, speakers: Speakers = "output") -> None:
        self.counter, self._speakers = counter, speakers
        self.unclear = ""
        self.last: tuple[str, str] | None = None

    def turns(self, prompt: Any, completion: Any) -> list[Turn]:
        """Split a completion into turns. Assistant messages within the prompt count as input, not as turns.

        Raises:
            BadMessage: If the prompt or completion is malformed.
        """
        return turns_of(self.messages(prompt, completion), self.counter)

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
        for reply in _replies_in(prompt, response):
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
