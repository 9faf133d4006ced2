"""The toy environments `lookup`, `compare` and `cipher`, for testing the whole training pipeline.

A small pretrained chat model can learn `lookup` and `compare` on a CPU.

In `lookup`, a prompt states several facts and asks about one of them. The reward is 1 if the correct color is the
only color in the response. Each set of facts is asked once per object, so with three facts a policy that ignores
the question earns at most 1/3, even if it reads the facts. The train and test splits share no set of facts.

In `compare`, the reward is 1 if the larger number is the only number in the response, so repeating the question
earns nothing. Every pair is asked in both orders, so always picking the first or the second number earns exactly
0.5. The train and test splits share no pair.

A tiny random model learns `cipher` within minutes on a CPU, but only if sampling, rewards, log-probabilities,
training and weight loading all work.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import combinations, islice
from typing import Final

import numpy as np

from executor.tasks.builtin.dialogue import Dialogue, Toolbox, turn_rules_of
from executor.tasks.environments.base import End, Message, Observation, StepOutcome, Task, TurnRules
from executor.tasks.prompts.written_calls import without_thoughts
from executor.tasks.tools.result import ToolResult
from libra.config.tasks.parts import DialogueConfig
from libra.config.tasks.questions import (
    CODE_CHARACTERS,
    COLORS,
    KEY_LETTERS,
    CipherConfig,
    CompareConfig,
    LookupConfig,
)
from libra.core.streams import stream

_THINGS: Final = (
    "cup", "hat", "car", "box", "door", "ball", "book", "bag",
    "pen", "kite", "boat", "coat", "chair", "lamp", "bike", "shirt",
)  # fmt: skip
_TEST_EVERY: Final = 4

_NUMBER: Final = re.compile(r"\d+(?:\.\d+)?")


class Lookup:
    """A single-turn environment that asks for the color of an object described in the prompt."""

    def __init__(self, config: LookupConfig) -> None:
        self.config = config
        self._dialogue = DialogueConfig(max_turn_tokens=config.max_turn_tokens)
        self.turn_rules = turn_rules_of(self._dialogue)
        count = config.num_test_tasks if config.split == "test" else config.num_tasks
        tasks: list[Task] = []
        for facts in islice(_sets_of_facts(config), -(-count // config.num_facts)):
            stated = " ".join(f"The {thing} is {color}." for thing, color in facts)
            for thing, color in facts:
                tasks.append(
                    Task(len(tasks), f"{stated} What color is the {thing}?", color, {"facts": stated})
                )
        self.tasks = tuple(tasks)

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


class Compare:
    """A single-turn environment that asks which of two numbers is larger."""

    def __init__(self, config: CompareConfig) -> None:
        self.config = config
        self._dialogue = DialogueConfig(max_turn_tokens=config.max_turn_tokens)
        self.turn_rules = turn_rules_of(self._dialogue)
        pairs = list(combinations(range(config.min_number, config.max_number + 1), 2))
        order = stream(config.task_seed, "environment.compare").permutation(len(pairs))
        # The splits are taken from opposite ends, so resizing one does not change the other.
        is_test = config.split == "test"
        chosen = order[::-1][: config.num_test_tasks // 2] if is_test else order[: config.num_tasks // 2]
        asked = [pair for i in chosen for pair in (pairs[i], pairs[i][::-1])]
        self.tasks = tuple(
            Task(
                i,
                config.question.replace("{a}", str(a)).replace("{b}", str(b)),
                str(max(a, b)),
                {"is_first": a > b},
            )
            for i, (a, b) in enumerate(asked)
        )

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


class Cipher:
    """A single-turn environment in which the model learns each letter's secret code word from rewards alone.

    Code words share no characters, so a policy that ignores the prompt earns at most 1 / `num_keys` on
    average. A clearly higher mean reward shows that the model has learned to use the prompt.
    """

    def __init__(self, config: CipherConfig) -> None:
        self.config = config
        length = config.answer_length
        self.turn_rules = TurnRules(max_tokens=length)  # Tokens beyond the answer's length earn no reward.
        # Use only the first characters, so that small codes need only lowercase letters and digits.
        used = CODE_CHARACTERS[: max(36, config.num_keys * length)]
        order = stream(config.code_seed, "environment.cipher").permutation(len(used))
        shuffled = "".join(used[i] for i in order)
        self.tasks = tuple(
            Task(i, KEY_LETTERS[i] * config.key_repeats, shuffled[i * length : (i + 1) * length])
            for i in range(config.num_keys)
        )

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
