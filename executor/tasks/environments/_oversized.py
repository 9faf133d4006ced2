"""Recognises a prompt that is far too long without tokenising it, which takes over 100 bytes a character."""

from typing import Final

from executor.tasks.environments.base import Observation

_LEAST_CHARACTERS: Final = 1_000_000
_CHARACTERS_PER_TOKEN: Final = 16
"""Four times the usual figure for English text."""


def most_characters(max_model_len: int) -> int:
    """Return the size of the largest prompt that is tokenised."""
    return max(_LEAST_CHARACTERS, _CHARACTERS_PER_TOKEN * max_model_len)


def is_oversized(prompt: Observation, max_model_len: int) -> bool:
    """Return whether the prompt is larger than that, with its tools and tool calls."""
    texts = [prompt.text, *(each.content for each in prompt.messages)]
    others = [*prompt.tools, *(each.extra for each in prompt.messages if each.extra)]
    return sum(map(len, [*texts, *map(str, others)])) > most_characters(max_model_len)
