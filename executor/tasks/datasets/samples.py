"""Small synthetic datasets in the formats of public ones, so that workloads need no download.

The same seed gives the same rows, and each answer follows from its question (and, for search tasks, from the
corpus). Answers are single digits, so that even a random model earns some reward for the first training step
to learn from.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, Final

import numpy as np

from libra.core.streams import stream

DAPO_PROMPT: Final = (
    "Solve the following math problem step by step. The last line of your response should be of the form "
    "Answer: $Answer (without quotes) where $Answer is the answer to the problem.\n\n{}\n\nRemember to put "
    'your answer on its own line after "Answer:".'
)
"""The prompt template that DAPO-Math-17K wraps around each problem."""
_NAMES: Final = ("Ada", "Ben", "Chloe", "Dmitri", "Elif", "Farid", "Grace", "Hugo")
_THINGS: Final = ("apples", "books", "coins", "marbles", "pencils", "stamps")
_SYLLABLES: Final = ("bar", "dun", "el", "fos", "gra", "hel", "ik", "kor", "lun", "mir", "nos", "pel")
_COUNTED: Final = ("bridges", "towers", "harbours", "libraries", "windmills", "schools")


def dapo_math_rows(count: int, seed: int) -> Iterator[dict[str, Any]]:
    """Yield synthetic math problems in the DAPO-Math-17K format.

    `prompt` is a list of chat messages, and the answer is in `reward_model.ground_truth`.
    """
    rng = stream(seed, "datasets.dapo_math")
    for i in range(count):
        problem, answer = _PROBLEMS[i % len(_PROBLEMS)](rng)
        yield {
            "data_source": "math_dapo",
            "prompt": [{"role": "user", "content": DAPO_PROMPT.format(problem)}],
            "ability": "MATH",
            "reward_model": {"ground_truth": str(answer), "style": "rule-lighteval/MATH_v2"},
            "extra_info": {"index": str(i)},
        }


def gsm8k_rows(count: int, seed: int) -> Iterator[dict[str, Any]]:
    """Yield synthetic word problems in GSM8K's format: calculations in `<<>>`, the answer after `####`."""
    rng = stream(seed, "datasets.gsm8k")
    for _ in range(count):
        name, thing = _random_choice(_NAMES, rng), _random_choice(_THINGS, rng)
        boxes, each = _random_int(2, 3, rng), _random_int(2, 3, rng)
        given = _random_int(1, boxes * each - 1, rng)
        total, left = boxes * each, boxes * each - given
        yield {
            "question": f"{name} has {boxes} boxes with {each} {thing} in each of them. {name} gives {given} {thing} "
            f"to a friend. How many {thing} does {name} have left?",
            "answer": f"{name} had {boxes}*{each}=<<{boxes}*{each}={total}>>{total} {thing}.\n"
            f"After giving {given} away there are {total}-{given}=<<{total}-{given}={left}>>{left}.\n#### {left}",
        }


def search_rows(count: int, seed: int) -> Iterator[dict[str, Any]]:
    """Yield synthetic questions in the Search-R1 format, with a `golden_answers` list.

    Every second question needs two searches.
    """
    for i, (town, country, thing, number) in enumerate(_towns(count, seed)):
        place = f"the capital of {country}" if i % 2 else town
        yield {
            "id": f"train_{i}",
            "question": f"how many {thing} are there in {place}?",
            "golden_answers": [str(number)],
            "data_source": "made_up",
        }


def corpus_rows(count: int, seed: int) -> Iterator[dict[str, Any]]:
    """Yield the documents that answer the questions from `search_rows` with the same count and seed.

    As in Search-R1's corpus, each document is a quoted title followed by the text.
    """
    for i, (town, country, thing, number) in enumerate(_towns(count, seed)):
        yield {
            "id": str(2 * i),
            "contents": f'"{town}"\n{town} is a town on a river. It has {number} {thing}.',
        }
        yield {
            "id": str(2 * i + 1),
            "contents": f'"{country}"\n{country} is a country. Its capital is {town}.',
        }


def _towns(count: int, seed: int) -> Iterator[tuple[str, str, str, int]]:
    """Yield random (town, country, counted thing, number) facts, with unique made-up names."""
    rng = stream(seed, "datasets.search")
    taken: set[str] = set()
    for _ in range(count):
        town, country = _new_name(taken, rng), _new_name(taken, rng)
        yield town, country, _random_choice(_COUNTED, rng), _random_int(1, 9, rng)


def _new_name(taken: set[str], rng: np.random.Generator) -> str:
    length = 3
    while True:
        name = "".join(_random_choice(_SYLLABLES, rng) for _ in range(length)).capitalize()
        if name not in taken:
            taken.add(name)
            return name
        length += 1


def _remainder(rng: np.random.Generator) -> tuple[str, int]:
    a, b, divisor = _random_int(11, 99, rng), _random_int(11, 99, rng), _random_int(3, 10, rng)
    return f"What is the remainder when ${a} \\cdot {b}$ is divided by ${divisor}$?", a * b % divisor


def _units_digit(rng: np.random.Generator) -> tuple[str, int]:
    base, exponent = _random_int(2, 19, rng), _random_int(5, 99, rng)
    return f"Find the units digit of ${base}^{{{exponent}}}$.", pow(base, exponent, 10)


def _reduced_fraction(rng: np.random.Generator) -> tuple[str, int]:
    p, q, factor = _random_int(1, 9, rng), _random_int(11, 29, rng), _random_int(2, 9, rng)
    numerator = p // math.gcd(p, q)
    fraction = f"\\frac{{{p * factor}}}{{{q * factor}}}"
    return f"The fraction ${fraction}$ is written in lowest terms as $\\frac{{p}}{{q}}$. Find $p$.", numerator


_PROBLEMS: Final[tuple[Callable[[np.random.Generator], tuple[str, int]], ...]] = (
    _remainder,
    _units_digit,
    _reduced_fraction,
)


def _random_choice(words: tuple[str, ...], rng: np.random.Generator) -> str:
    return words[int(rng.integers(len(words)))]


def _random_int(least: int, most: int, rng: np.random.Generator) -> int:
    return int(rng.integers(least, most, endpoint=True))
