"""The `cipher` environment, a toy task for testing the whole training pipeline.

A tiny random model learns it within minutes on a CPU, but only if sampling, rewards, log-probabilities,
training and weight loading all work.
"""

import string
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from executor.tasks.environments.base import End, Message, Observation, StepOutcome, Task, TurnRules
from executor.tasks.tools.result import ToolResult
from libra.core.streams import stream

KEY_LETTERS: Final = string.ascii_uppercase
CODE_CHARACTERS: Final = string.ascii_lowercase + string.digits + string.ascii_uppercase


@dataclass(frozen=True, slots=True)
class CipherConfig:
    """A toy task in which the model learns a secret code word for each letter."""

    num_keys: int = 8
    """Number of distinct prompts."""
    answer_length: int = 4
    """Characters per code word, which is also the token limit per turn."""
    key_repeats: int = 8
    """Number of times the key letter is repeated in the prompt, which helps a tiny model."""
    elsewhere_credit: float = 0.5
    """Partial credit for a correct character in the wrong position, which makes early rewards frequent."""
    code_seed: int = 0
    """Seed for generating the code words."""
    chat: bool = False
    """Apply the model's chat template; false sends plain text."""

    def __post_init__(self) -> None:
        if not 2 <= self.num_keys <= len(KEY_LETTERS):
            raise ValueError(f"num_keys must lie between 2 and {len(KEY_LETTERS)}, got {self.num_keys}")
        if self.answer_length < 1:
            raise ValueError(f"answer_length must be at least 1, got {self.answer_length}")
        if self.num_keys * self.answer_length > len(CODE_CHARACTERS):
            raise ValueError(
                f"num_keys times answer_length must be at most {len(CODE_CHARACTERS)}: code words share no "
                f"character, got num_keys={self.num_keys}, answer_length={self.answer_length}"
            )
        if self.key_repeats < 1:
            raise ValueError(f"key_repeats must be at least 1, got {self.key_repeats}")
        if not 0 <= self.elsewhere_credit < 1:
            raise ValueError(f"elsewhere_credit must lie in [0, 1), got {self.elsewhere_credit}")


class Cipher:
    """A single-turn environment in which the model learns each letter's secret code word from rewards alone.

    Code words share no characters, so a policy that ignores the prompt earns at most 1 / `num_keys` on
    average. A clearly higher mean reward shows that the model has learned to use the prompt.
    """

    def __init__(self, config: CipherConfig) -> None:
        self.config = config
        length = config.answer_length
        # Use only the first characters, so that small codes need only lowercase letters and digits.
        used = CODE_CHARACTERS[: max(36, config.num_keys * length)]
        order = stream(config.code_seed, "environment.cipher").permutation(len(used))
        shuffled = "".join(used[i] for i in order)
        self._tasks = tuple(
            Task(i, KEY_LETTERS[i] * config.key_repeats, shuffled[i * length : (i + 1) * length])
            for i in range(config.num_keys)
        )

    @property
    def tasks(self) -> Sequence[Task]:
        """The tasks, one for each letter that has a code word."""
        return self._tasks

    @property
    def turn_rules(self) -> TurnRules:
        """A token limit equal to the answer's length in characters, since later tokens cannot earn reward."""
        return TurnRules(max_tokens=self.config.answer_length)

    def reset(self, task: Task, rng: np.random.Generator) -> "CipherEpisode":
        """Start an episode for `task`."""
        return CipherEpisode(self.config, task)


class CipherEpisode:
    """A single-turn episode in which the model guesses a code word."""

    def __init__(self, config: CipherConfig, task: Task) -> None:
        self._config = config
        self._task = task

    @property
    def first_prompt(self) -> Observation:
        """The letter whose code word to guess, repeated, as plain text or a chat message."""
        text = self._task.text
        return Observation(messages=(Message("user", text),)) if self._config.chat else Observation(text=text)

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        """Score the guess and end the episode."""
        return End(guess_reward(turn_text, self._task.answer, self._config.elsewhere_credit))

    def observe(self, result: ToolResult) -> Observation:
        """Raise `AssertionError`, because this environment has no tools."""
        raise AssertionError("the cipher has no tool")


def guess_reward(guess: str, word: str, elsewhere_credit: float) -> float:
    """Score a guess of `word` as the mean credit over the word's positions.

    The correct character earns 1, and a character from elsewhere in the word earns `elsewhere_credit`.
    """
    credits = [
        1.0 if guessed == expected else elsewhere_credit if guessed in word else 0.0
        for guessed, expected in zip(guess, word, strict=False)
    ]
    return sum(credits) / len(word)
