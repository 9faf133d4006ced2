"""Detection of prompts and tool results that are far too long, without tokenizing them whole.

Tokenizing such a prompt would take over 100 bytes of memory per character.
"""

from collections.abc import Sequence
from typing import Final

from executor.tasks.environments.base import Observation
from executor.tasks.prompts.chat import ChatTokens

_MIN_CHARACTER_LIMIT: Final = 1_000_000
_CHUNK_CHARACTERS: Final = 32_768
_CHARACTERS_PER_TOKEN: Final = 16
"""A generous bound: four times the usual number of characters per token in English text."""


def most_characters(max_model_len: int) -> int:
    """Return the maximum length, in characters, of a prompt that is worth tokenizing."""
    return max(_MIN_CHARACTER_LIMIT, _CHARACTERS_PER_TOKEN * max_model_len)


def is_oversized(prompt: Observation, max_model_len: int) -> bool:
    """Return whether a prompt is so far beyond the context length that it is not worth tokenizing.

    The characters of its tool descriptions and tool calls count too.
    """
    return sum(map(len, texts_of(prompt))) > most_characters(max_model_len)


def texts_of(prompt: Observation) -> list[str]:
    """Return a prompt's texts, with its tool descriptions and tool calls."""
    others = [*prompt.tools, *(each.extra for each in prompt.messages if each.extra)]
    return [prompt.text, *(each.content for each in prompt.messages), *map(str, others)]


def least_tokens(texts: Sequence[str], tokens: ChatTokens, max_model_len: int) -> int:
    """Return a huge prompt's token count, stopping once it reaches `max_model_len`, or 0 for a prompt of normal size.

    Tokenizing megabytes at once would stall the driver for seconds.
    """
    size, count = sum(map(len, texts)), 0
    if size > most_characters(max_model_len):
        return max_model_len
    if size > max(_CHUNK_CHARACTERS, 8 * max_model_len):
        text = "".join(texts)
        for start in range(0, size, _CHUNK_CHARACTERS):
            count += len(tokens.encode(text[start : start + _CHUNK_CHARACTERS], plain=True))
            if count >= max_model_len:
                break
    return count
