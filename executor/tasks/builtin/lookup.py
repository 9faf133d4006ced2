"""A single-turn task of looking up an object's color.

A small pretrained chat model can learn it on a CPU.

A prompt states several facts and asks about one of them. The reward is 1 if the correct color is the only
color in the response. Each set of facts is asked once per object, so with three facts a policy that ignores
the question earns at most 1/3, even if it reads the facts. The train and test splits share no set of facts.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, Literal

import numpy as np

from executor.tasks._prompts.tool_calls import without_thoughts
from executor.tasks.environments.base import Task, TurnRules
from executor.tasks.environments.dialogue import Dialogue, DialogueConfig, Toolbox
from libra.core.streams import stream

_THINGS: Final = (
    "cup", "hat", "car", "box", "door", "ball", "book", "bag",
    "pen", "kite", "boat", "coat", "chair", "lamp", "bike", "shirt",
)  # fmt: skip
_COLORS: Final = ("red", "blue", "green", "yellow", "black", "white", "pink", "brown", "purple", "gray")
_TEST_EVERY: Final = 4
_MAX_TASKS: Final = 4096
"""The maximum tasks per split. With two facts, only about 5,400 test questions exist."""


@dataclass(frozen=True, slots=True)
class LookupConfig:
    """A toy task that states the colors of several objects and asks for one of them."""

    num_facts: int = 3
    """Number of objects per prompt, from 2 to 10; a policy that ignores the question earns at most 1 /
    `num_facts`.
    """
    system_prompt: str = "Answer in one word."
    """The system message; empty uses the chat template's default."""
    num_tasks: int = 2048
    """Size of the training split, rounded up to a multiple of `num_facts`."""
    num_test_tasks: int = 128
    """Size of the test split, rounded up to a multiple of `num_facts`."""
    split: Literal["train", "test"] = "train"
    """The split to use; evaluation sets `test`."""
    task_seed: int = 0
    """Seed for generating synthetic tasks."""
    max_turn_tokens: int = 8
    """Maximum tokens per response."""

    def __post_init__(self) -> None:
        if not 2 <= self.num_facts <= len(_COLORS):
            raise ValueError(f"num_facts must be from 2 to {len(_COLORS)}, got {self.num_facts}")
        for name in ("num_tasks", "num_test_tasks"):
            if not 1 <= (count := getattr(self, name)) <= _MAX_TASKS:
                raise ValueError(f"{name} must be from 1 to {_MAX_TASKS}, got {count}")
        if self.max_turn_tokens < 1:
            raise ValueError(f"max_turn_tokens must be at least 1, got {self.max_turn_tokens}")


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
        return self._dialogue.turn_rules

    def reset(self, task: Task, rng: np.random.Generator) -> Dialogue:
        """Start a single-turn episode for `task`."""

        async def score(text: str) -> float:
            words = re.findall("[a-z]+", without_thoughts(text).lower())
            return float(set(words).intersection(_COLORS) == {task.answer})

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
            rng.permutation(len(each))[: config.num_facts].tolist() for each in (_THINGS, _COLORS)
        )
        facts = frozenset(zip(things, colors, strict=True))
        is_test = (sum(things) + sum(colors)) % _TEST_EVERY == 0
        if is_test == (config.split == "test") and facts not in seen:
            seen.add(facts)
            yield [(_THINGS[thing], _COLORS[color]) for thing, color in zip(things, colors, strict=True)]
