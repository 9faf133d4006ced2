"""Detection of where a turn's action ends, so that later text is neither parsed nor trained on.

An action is the first `<answer>` block, or the first tool call together with the calls that directly follow
it.
"""

import re
from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from typing import Final

from executor.tasks._prompts.tags import masked
from executor.tasks._prompts.tool_calls import THOUGHT, call_patterns, is_closed

ANSWER: Final = re.compile(r"<answer>((?:(?!<answer>).)*?)</answer>", re.DOTALL)
_PUNCTUATION: Final = re.compile(r"[^\w<]{0,4}")
_BLANKS: Final = re.compile(r"\s*")


class ActionReader:
    """The base class for episodes whose tool calls and answers Libra parses from the model output.

    Attributes:
        is_cut_off: Whether a length limit truncated the turn. Set before each step.
        needs_tags: Whether actions require tags. If so, even a small token limit counts as truncation, not as
            the intended end of a turn.
    """

    is_cut_off = False
    needs_tags = False

    def action_end(self, turn_text: str) -> int:
        """Return the index just past the turn's tool calls or answer, or 0 if they are missing or incomplete."""
        raise NotImplementedError


def action_end(
    text: str, tool_names: Collection[str], *, has_answer: bool = False, has_one_call: bool = False
) -> int:
    """Return the index just past the first answer or run of tool calls, or 0 if missing or unclosed.

    Args:
        tool_names: The tools that can be called as `<name>value</name>`.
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
    """Return whether the text is only trailing punctuation, such as a period or a closing code fence."""
    return bool(_PUNCTUATION.fullmatch(text.strip()))


def tokens_up_to(action: str, turn: Sequence[int], text_of: Callable[[Sequence[int]], str]) -> int:
    """Return how many leading tokens of `turn` cover `action`, a prefix of its decoded text."""
    count = bisect_left(range(len(turn)), True, key=lambda n: text_of(turn[:n]).startswith(action))
    # Some model families close a call with an extra token, which has no text in Libra's format.
    return count + (count < len(turn) and text_of(turn[: count + 1]) == text_of(turn[:count]))
