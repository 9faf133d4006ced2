"""Detection of where a turn's action (its answer or tool calls) ends.

Text that the model invents after the action is neither parsed nor trained on. The action is the first
`<answer>` block, or the first sequence of consecutive tool calls.
"""

import re
from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from typing import Final

from executor.tasks.prompts.written_calls import THOUGHT, call_patterns, is_closed, masked

ANSWER: Final = re.compile(r"<answer>((?:(?!<answer>).)*?)</answer>", re.DOTALL)
_PUNCTUATION: Final = re.compile(r"[^\w<]{0,4}")
_BLANKS: Final = re.compile(r"\s*")


class ActionReader:
    """The base class for episodes whose tool calls and answers Libra parses from the model output.

    Attributes:
        is_cut_off: Whether a length limit truncated the turn. Set before each step.
        needs_tags: Whether calls and answers must be in tags. If not, reaching a deliberately small token
            limit counts as a turn's normal end, not as truncation.
    """

    is_cut_off = False
    needs_tags = False

    def action_end(self, turn_text: str) -> int:
        """Return the index just past the turn's tool calls or answer, or 0 if they are missing or incomplete."""
        raise NotImplementedError


def action_end(
    text: str, tool_names: Collection[str], *, has_answer: bool = False, has_one_call: bool = False
) -> int:
    """Return the index after the first consecutive tool calls in `text`, or 0 if absent or unclosed.

    Args:
        tool_names: The tools that can be called as `<name>value</name>`.
        has_answer: Stop after an `<answer>` block instead, if it comes first.
        has_one_call: Stop after the first call.
    """
    if "</" not in text:
        return 0
    hidden = THOUGHT.sub(lambda thought: "_" * len(thought[0]), masked(text, tool_names))
    start = hidden.find("</think>") + 1  # The chat template may have opened the first `<think>` block.
    patterns = [*call_patterns(tool_names), *([ANSWER] if has_answer else [])]
    firsts = [found for pattern in patterns if (found := pattern.search(hidden, start))]
    match = min(firsts, key=lambda found: found.start(), default=None)
    while match is not None and is_closed(match):
        blanks = _BLANKS.match(hidden, match.end())
        following = blanks and match.re.match(hidden, blanks.end())
        if match.re is ANSWER or has_one_call or not following:
            return match.end()
        match = following
    return 0


def is_punctuation(text: str) -> bool:
    """Return whether the text after a tool call or answer only closes it, like a period or a code fence."""
    return bool(_PUNCTUATION.fullmatch(text.strip()))


def tokens_up_to(action: str, turn: Sequence[int], text_of: Callable[[Sequence[int]], str]) -> int:
    """Return how many leading tokens of `turn` it takes to spell `action`, a prefix of the turn's text."""
    count = bisect_left(range(len(turn)), True, key=lambda n: text_of(turn[:n]).startswith(action))
    # Some model families close a call with an extra token, which has no text in Libra's format.
    return count + (count < len(turn) and text_of(turn[: count + 1]) == text_of(turn[:count]))
