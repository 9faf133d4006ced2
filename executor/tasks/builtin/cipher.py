"""The `cipher` environment, a toy task for testing the whole training pipeline.

A tiny random model learns it within minutes on a CPU, but only if sampling, rewards, log-probabilities,
training and weight loading all work.
"""

from collections.abc import Sequence

import numpy as np

from executor.tasks.environments.base import End, Message, Observation, StepOutcome, Task, TurnRules
from executor.tasks.tools.result import ToolResult
from libra.config.tasks.generated import CODE_CHARACTERS, KEY_LETTERS, CipherConfig
from libra.core.streams import stream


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
