"""A single-turn task of picking the larger of two numbers.

A small pretrained chat model can learn it on a CPU.

The reward is 1 if the larger number is the only number in the response, so repeating the question earns
nothing. Every pair is asked in both orders, so always picking the first or the second number earns exactly
0.5. The train and test splits share no pair.
"""

import re
from collections.abc import Sequence
from itertools import combinations
from typing import Final

import numpy as np

from executor.tasks.environments.base import Task, TurnRules
from executor.tasks.environments.dialogue import Dialogue, Toolbox, turn_rules_of
from executor.tasks.prompts.written_calls import without_thoughts
from libra.config.tasks.generated import CompareConfig
from libra.config.tasks.parts import DialogueConfig
from libra.core.streams import stream

_NUMBER: Final = re.compile(r"\d+(?:\.\d+)?")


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
        return turn_rules_of(self._dialogue)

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
