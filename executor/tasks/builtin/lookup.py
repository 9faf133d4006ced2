"""A single-turn task of looking up an object's color.

A small pretrained chat model can learn it on a CPU.

A prompt states several facts and asks about one of them. The reward is 1 if the correct color is the only
color in the response. Each set of facts is asked once per object, so with three facts a policy that ignores
the question earns at most 1/3, even if it reads the facts. The train and test splits share no set of facts.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

import numpy as np

from executor.tasks.environments.base import Task, TurnRules
from executor.tasks.environments.dialogue import Dialogue, Toolbox, turn_rules_of
from executor.tasks.prompts.written_calls import without_thoughts
from libra.config.tasks.generated import COLORS, LookupConfig
from libra.config.tasks.parts import DialogueConfig
from libra.core.streams import stream

_THINGS: Final = (
    "cup", "hat", "car", "box", "door", "ball", "book", "bag",
    "pen", "kite", "boat", "coat", "chair", "lamp", "bike", "shirt",
)  # fmt: skip
_TEST_EVERY: Final = 4


class Lookup:
    """A single-turn environment that asks for the color of an object described in the prompt."""

    def __init__(self, config: LookupConfig) -> None:
        self.config = config
        self._dialogue = DialogueConfig(max_turn_tokens=config.max_turn_tokens)
        count = config.num_test_tasks if config.split == "test" else config.num_tasks
        tasks: list[Task] = []
        for facts in islice(_sets_of_facts(config), -(-count // config.num_facts)):
            stated = " ".join(f"The {thing} is {color}." for thing, color in facts)
            for thing, color in facts:
                tasks.append(
                    Task(len(tasks), f"{stated} What color is the {thing}?", color, {"facts": stated})
                )
        self.tasks = tuple(tasks)

    @property
    def turn_rules(self) -> TurnRules:
        """The token limit for the response."""
        return turn_rules_of(self._dialogue)

    def reset(self, task: Task, rng: np.random.Generator) -> Dialogue:
        """Start a single-turn episode for `task`."""

        async def score(text: str) -> float:
            words = re.findall("[a-z]+", without_thoughts(text).lower())
            return float(set(words).intersection(COLORS) == {task.answer})

        return Dialogue(self._dialogue, task.text, self.config.system_prompt, Toolbox(), score)

    def baseline_reward(self, tasks: Sequence[Task]) -> float:
        """Return the best mean reward of a policy that reads the prompt's facts but ignores its question."""
        answers: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for task in tasks:
            answers[task.meta["facts"]][task.answer] += 1
        return sum(max(counts.values()) for counts in answers.values()) / len(tasks)


def _sets_of_facts(config: LookupConfig) -> Iterator[list[tuple[str, str]]]:
    """Yield distinct sets of (object, color) pairs for the configured split, train or test.

    Which split a set belongs to depends only on its pairs, not on their order or the seed.
    """
    rng = stream(config.task_seed, "environment.lookup")
    seen: set[frozenset[tuple[int, int]]] = set()
    while True:
        things, colors = (
            rng.permutation(len(each))[: config.num_facts].tolist() for each in (_THINGS, COLORS)
        )
        facts = frozenset(zip(things, colors, strict=True))
        is_test = (sum(things) + sum(colors)) % _TEST_EVERY == 0
        if is_test == (config.split == "test") and facts not in seen:
            seen.add(facts)
            yield [(_THINGS[thing], COLORS[color]) for thing, color in zip(things, colors, strict=True)]
