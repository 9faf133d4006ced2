"""Detection of prompts that are far too long, by counting characters.

Tokenizing such a prompt would take over 100 bytes of memory per character.
"""

from typing import Final

from executor.tasks.environments.base import Observation

_MIN_CHARACTER_LIMIT: Final = 1_000_000
_CHARACTERS_PER_TOKEN: Final = 16
"""A generous bound: four times the usual number of characters per token in English text."""


def most_characters(max_model_len: int) -> int:
    """Return the maximum length, in characters, of a prompt that is worth tokenizing."""
    return max(_MIN_CHARACTER_LIMIT, _CHARACTERS_PER_TOKEN * max_model_len)


def is_oversized(prompt: Observation, max_model_len: int) -> bool:
    """Return whether a prompt is so far beyond the context length that it is not worth tokenizing.

    The characters of its tool descriptions and tool calls count too.
    """
    texts = [prompt.text, *(each.content for each in prompt.messages)]
    others = [*prompt.tools, *(each.extra for each in prompt.messages if each.extra)]
    return sum(map(len, [*texts, *map(str, others)])) > most_characters(max_model_len)
