"""Finds where a turn's action ends, so that what a model invents after it is neither read nor trained on.

An action is the first answer in `<answer>` tags, or the first call with the calls that directly follow it.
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
    """The base of the episodes whose actions Libra reads.

    is_cut_off: set before each step, if a limit cut the turn off. needs_tags: bare text is no action, so even a small
    limit on tokens does not end a turn by design.
    """

    is_cut_off = False
    needs_tags = False

    def action_end(self, turn_text: str) -> int:
        """Return the position after the turn's action, or 0 if it has no whole one."""
        raise NotImplementedError


def action_end(
    text: str, tool_names: Collection[str], *, has_answer: bool = False, has_one_call: bool = False
) -> int:
    """Return the position after the action, or 0 if there is none or its last call is not closed.

    tool_names: those that `<name>value</name>` calls. has_one_call: no call follows the first.
    """
    if "</" not in text:
        return 0
    hidden = THOUGHT.sub(lambda thought: "_" * len(thought[0]), masked(text, tool_names))
    start = hidden.find("</think>") + 1  # The template may have opened the first thought.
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
    """Return whether the text after an action merely closes it, as a full stop or the end of a code fence does."""
    return bool(_PUNCTUATION.fullmatch(text.strip()))


def tokens_up_to(action: str, turn: Sequence[int], text_of: Callable[[Sequence[int]], str]) -> int:
    """Return how many of a turn's tokens it takes to say `action`, with which the turn's text begins."""
    count = bisect_left(range(len(turn)), True, key=lambda n: text_of(turn[:n]).startswith(action))
    # Some families close their calls with one more token, which has no text in Libra's format.
    return count + (count < len(turn) and text_of(turn[: count + 1]) == text_of(turn[:count]))
