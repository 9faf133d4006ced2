"""A single-turn task of picking the larger of two numbers.

A small pretrained chat model can learn it on a CPU.

The reward is 1 if the larger number is the only number in the response, so repeating the question earns
nothing. Every pair is asked in both orders, so always picking the first or the second number earns exactly
0.5. The train and test splits share no pair.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from math import comb
from typing import Final, Literal

import numpy as np

from executor.tasks._prompts.tool_calls import without_thoughts
from executor.tasks.environments.base import Task, TurnRules
from executor.tasks.environments.dialogue import Dialogue, DialogueConfig, Toolbox
from libra.core.streams import stream

_NUMBER: Final = re.compile(r"\d+(?:\.\d+)?")
_MAX_NUMBER: Final = 999


@dataclass(frozen=True, slots=True)
class CompareConfig:
    """A toy task that asks which of two numbers is larger."""

    question: str = "Which is larger, {a} or {b}?"
    """The prompt, with {a} and {b} for the numbers."""
    system_prompt: str = ""
    """The system message; empty uses the chat template's default."""
    min_number: int = 10
    """Smallest number in a question."""
    max_number: int = 99
    """Largest number in a question."""
    num_tasks: int = 2048
    """Size of the training split; it must be even, because each pair is asked in both orders."""
    num_test_tasks: int = 128
    """Size of the test split; it must be even."""
    split: Literal["train", "test"] = "train"
    """The split to use; evaluation sets `test`."""
    task_seed: int = 0
    """Seed for generating synthetic tasks."""
    max_turn_tokens: int = 8
    """Maximum tokens per response."""

    def __post_init__(self) -> None:
        if "{a}" not in self.question or "{b}" not in self.question:
            raise ValueError(f"question must contain {{a}} and {{b}}, got {self.question!r}")
        low, high = self.min_number, self.max_number
        if not 0 <= low < high <= _MAX_NUMBER:
            raise ValueError(
                f"min_number must be below max_number, within 0 to {_MAX_NUMBER}, got {low} and {high}"
            )
        for name in ("num_tasks", "num_test_tasks"):
            if (count := getattr(self, name)) < 2 or count % 2:
                raise ValueError(f"{name} must be even and at least 2, got {count}")
        wanted, possible = self.num_tasks + self.num_test_tasks, 2 * comb(high - low + 1, 2)
        if wanted > possible:
            raise ValueError(
                f"num_tasks and num_test_tasks add up to {wanted}, but {low} to {high} gives only {possible} "
                "questions; lower them or widen the range"
            )
        if self.max_turn_tokens < 1:
            raise ValueError(f"max_turn_tokens must be at least 1, got {self.max_turn_tokens}")


class Compare:
    """A single-turn environment that asks which of two numbers is larger."""

    def __init__(self, config: CompareConfig) -> None:
        self.config = config
        self._dialogue = DialogueConfig(max_turn_tokens=config.max_turn_tokens)
        pairs = list(combinations(range(config.min_number, config.max_number + 1), 2))
        order = stream(config.task_seed, "environment.compare").permutation(len(pairs))
        # The splits are taken from opposite ends, so resizing one does not change the other.
        is_test = config.split == "test"
        chosen = order[::-1][: config.num_test_tasks // 2] if is_test else order[: config.num_tasks // 2]
        asked = [pair for i in chosen for pair in (pairs[i], pairs[i][::-1])]
        self._tasks = tuple(
            Task(
                i,
                config.question.replace("{a}", str(a)).replace("{b}", str(b)),
                str(max(a, b)),
                {"is_first": a > b},
            )
            for i, (a, b) in enumerate(asked)
        )

    @property
    def tasks(self) -> Sequence[Task]:
        """The questions of the configured split."""
        return self._tasks

    @property
    def turn_rules(self) -> TurnRules:
        """The token limit for the response."""
        return self._dialogue.turn_rules

    def reset(self, task: Task, rng: np.random.Generator) -> Dialogue:
        """Start a single-turn episode for `task`."""

        async def score(text: str) -> float:
            return compare_reward(text, task.answer)

        return Dialogue(self._dialogue, task.text, self.config.system_prompt, Toolbox(), score)

    def baseline_reward(self, tasks: Sequence[Task]) -> float:
        """Return the mean reward of always picking the first number or always the second, whichever is higher."""
        share = sum(task.meta["is_first"] for task in tasks) / len(tasks)
        return max(share, 1 - share)


def compare_reward(response: str, larger: str) -> float:
    """Return 1 if the response contains the larger number and no other number, or else 0."""
    return float(set(_NUMBER.findall(without_thoughts(response))) == {larger})
