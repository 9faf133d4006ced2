"""Reassembly of episodes from logs with one row per LLM call, such as AReaL's default export.

A call continues an earlier call if its prompt repeats the earlier prompt followed by the earlier completion.
"""

import re
from collections import deque
from dataclasses import dataclass
from typing import Final

from libra.workloads.formats.rollouts.record import Rollout

_OPEN_EPISODES: Final = 256
_HEADER_CHARS: Final = 32
"""The number of trailing prompt characters ignored in comparisons, because a chat template may render the
assistant header differently in later prompts.
"""
_ENDING_CHARS: Final = 48
_MIN_ENDING_CHARS: Final = 12
_MIN_GROWTH_TOKENS: Final = 4
"""The minimum growth in prompt tokens between an episode's calls, which chat template markers alone provide."""
_END_MARKS: Final = re.compile(r"(?:\s*<[|\uff5c][^<>]{1,30}[|\uff5c]>)*\s*\Z")


@dataclass(slots=True, eq=False)
class _Episode:
    """A recent episode that a later LLM call may continue.

    Attributes:
        stem: The last call's prompt, minus the end that a chat template may later rewrite.
        ending: The end of that call's completion.
    """

    rollout: Rollout
    stem: str
    prompt_chars: int
    ending: str


class Episodes:
    """Tracks recent episodes in order to append the logged LLM calls that continue them.

    Args:
        are_in_a_row: Whether the log stores an episode's calls consecutively.
    """

    def __init__(self, *, are_in_a_row: bool) -> None:
        self._are_in_a_row = are_in_a_row
        self._open: deque[_Episode] = deque(maxlen=1 if are_in_a_row else _OPEN_EPISODES)
        self._first_prompt = ""
        self.num_joined = 0

    def join(self, call: Rollout, prompt: str, completion: str) -> bool:
        """Append an LLM call to the earlier episode that it continues, and return whether one was found."""
        earlier = None if prompt == self._first_prompt else self._find_continued_episode(call, prompt)
        if earlier is None:
            self._first_prompt = prompt
        else:
            self._open.remove(earlier)
            _extend(earlier.rollout, call)
            self.num_joined += 1
        rollout = call if earlier is None else earlier.rollout
        stem = prompt[: max(len(prompt) - _HEADER_CHARS, len(prompt) // 2)]
        self._open.append(_Episode(rollout, stem, len(prompt), _completion_tail(completion)))
        return earlier is not None

    def _find_continued_episode(self, call: Rollout, prompt: str) -> _Episode | None:
        for each in reversed(self._open):
            if len(prompt) <= each.prompt_chars or not prompt.startswith(each.stem):
                continue
            is_same_task = each.rollout.group == call.group
            # A chat template may rewrite a tool call, so the completion need not reappear verbatim.
            if self._are_in_a_row:
                if (
                    is_same_task
                    and call.turns[0].prompt_tokens
                    > each.rollout.turns[-1].prompt_tokens + _MIN_GROWTH_TOKENS
                ):
                    return each
            elif is_same_task and each.rollout.step == call.step and _repeats_completion(prompt, each):
                return each
        return None


def _completion_tail(completion: str) -> str:
    """Return the end of a completion, without trailing special tokens."""
    ending = completion[-2 * _ENDING_CHARS :].rstrip()
    if ending.endswith(">"):
        ending = _END_MARKS.sub("", ending, count=1)
    return ending[-_ENDING_CHARS:]


def _repeats_completion(prompt: str, episode: _Episode) -> bool:
    """Return whether the newly appended part of `prompt` quotes the end of the episode's last completion.

    A very short ending does not count, because it could match by chance.
    """
    return len(episode.ending) >= _MIN_ENDING_CHARS and episode.ending in prompt[len(episode.stem) :]


def _extend(episode: Rollout, call: Rollout) -> None:
    """Append an LLM call's turns to an episode.

    The trainer trains on each call as a separate sequence, so the previous call's tokens are added to the
    episode's extra training tokens (`forked_tokens`).
    """
    last = episode.turns[-1]
    context = last.prompt_tokens + last.output_tokens
    payload = max(0, call.turns[0].prompt_tokens - context)
    episode.turns[-1] = last._replace(tool_name=last.tool_name or "tool", payload_tokens=payload)
    episode.turns += call.turns
    episode.forked_tokens += context
    episode.step = call.step
    if call.reward is not None:
        episode.reward = call.reward
