"""Detection of environment messages in a decoded response, using chat template role markers."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from libra.workloads.formats.marks import Marks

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


class Reply(NamedTuple):
    """The character range of an environment message within a response, including its role markers.

    Attributes:
        is_clear: False if the model might have generated this text.
    """

    start: int
    end: int
    role: str
    is_clear: bool = True


def replies_in(prompt: str, response: str) -> list[Reply]:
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
