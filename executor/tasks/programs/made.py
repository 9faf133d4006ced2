"""Built-in programming tasks: short `functions`, and one-character answers (`characters`).

Even a random model sometimes solves a `characters` task. The expected outputs of `functions` tasks come from
the functions below, so each has a known solution (`solutions`).
"""

import inspect
from collections.abc import Callable
from typing import Any, Final

from executor.tasks.programs.judge import Case
from executor.tasks.programs.tasks import ProgramTask
from libra.config.tasks.coding import MadeKind
from libra.core.streams import stream


def count_vowels(text):  # type: ignore[no-untyped-def]
    """How many letters of the text are one of a, e, i, o, u, in upper or lower case?"""
    return sum(letter in "aeiou" for letter in text.lower())


def second_largest(numbers):  # type: ignore[no-untyped-def]
    """The second largest of the different numbers in the list, or None if there is only one."""
    different = sorted(set(numbers))
    return different[-2] if len(different) > 1 else None


def digits_sum(number):  # type: ignore[no-untyped-def]
    """The sum of the decimal digits of a whole number, whatever its sign."""
    return sum(int(digit) for digit in str(abs(number)))


def run_lengths(text):  # type: ignore[no-untyped-def]
    """Each run of equal characters as [character, length], in order."""
    runs = []
    for character in text:
        if runs and runs[-1][0] == character:
            runs[-1][1] += 1
        else:
            runs.append([character, 1])
    return runs


def is_balanced(text):  # type: ignore[no-untyped-def]
    """Whether every bracket of ()[]{} in the text is closed in the right order."""
    still_open = []
    for character in text:
        if character in "([{":
            still_open.append(character)
        elif character in ")]}" and (
            not still_open or still_open.pop() + character not in ("()", "[]", "{}")
        ):
            return False
    return not still_open


def rotate(items, steps):  # type: ignore[no-untyped-def]
    """The list with its last `steps` items moved to the front; more steps than items go round again."""
    steps = steps % len(items) if items else 0
    return items[len(items) - steps :] + items[: len(items) - steps]


def common_prefix(words):  # type: ignore[no-untyped-def]
    """The longest text that all words begin with."""
    prefix = words[0] if words else ""
    for word in words:
        while not word.startswith(prefix):
            prefix = prefix[:-1]
    return prefix


def collatz_steps(number):  # type: ignore[no-untyped-def]
    """Halve an even number, else triple it and add one: how many such steps lead from a positive number to 1?"""
    steps = 0
    while number != 1:
        number = number // 2 if number % 2 == 0 else 3 * number + 1
        steps += 1
    return steps


def to_binary(number):  # type: ignore[no-untyped-def]
    """A whole number from 0 on in base two, as text without leading zeros."""
    return format(number, "b")


def flatten(items):  # type: ignore[no-untyped-def]
    """All numbers in a list of numbers and lists, to any depth, in order."""
    return [x for item in items for x in (flatten(item) if isinstance(item, list) else [item])]


_FUNCTIONS: Final[tuple[tuple[Callable[..., Any], tuple[tuple[Any, ...], ...]], ...]] = (
    (count_vowels, (("Hello",), ("",), ("AEIOU xyz",), ("rhythm",))),
    (second_largest, (([3, 1, 2],), ([5, 5],), ([-1, -7, -1],), ([2, 9, 9, 4],))),
    (digits_sum, ((123,), (0,), (-45,), (9999,))),
    (run_lengths, (("aab",), ("",), ("abab",), ("zzzz",))),
    (is_balanced, (("(a[b])",), ("(]",), ("((",), ("",), ("}",))),
    (rotate, (([1, 2, 3], 1), ([1, 2, 3], 5), ([], 2), ([1], 0))),
    (common_prefix, ((["flow", "flat"],), ([],), (["a", "b"],), (["same", "same"],))),
    (collatz_steps, ((6,), (1,), (27,), (2,))),
    (to_binary, ((5,), (0,), (255,))),
    (flatten, (([1, [2, [3]]],), ([],), ([[], [4]],))),
)
"""Each task's reference function and test arguments. The first case is the example shown to the agent."""


def made_tasks(kind: MadeKind, number: int, seed: int) -> tuple[ProgramTask, ...]:
    """Generate `number` synthetic programming tasks. The `functions` kind cycles through ten distinct ones."""
    rng = stream(seed, "programs.made")
    if kind == "characters":
        return tuple(_character_task(int(rng.integers(10))) for _ in range(number))
    order = rng.permutation(len(_FUNCTIONS))
    return tuple(_function_task(*_FUNCTIONS[order[i % len(order)]]) for i in range(number))


def solutions() -> dict[str, str]:
    """Return the source code of each task's reference solution, by function name."""
    return {function.__name__: inspect.getsource(function) for function, _ in _FUNCTIONS}


def _function_task(function: Callable[..., Any], arguments: tuple[tuple[Any, ...], ...]) -> ProgramTask:
    cases = tuple(Case(list(given), function(*given)) for given in arguments)
    name, question = function.__name__, inspect.getdoc(function) or ""
    starter = f"def {name}{inspect.signature(function)}:\n"
    return ProgramTask(question, cases, cases[:1], name, starter)


def _character_task(digit: int) -> ProgramTask:
    """Return a task that is solved by appending a single digit to the starter code."""
    cases = (Case([], digit),)
    return ProgramTask(f"f()={digit}", cases, cases, "f", "def f():\n    return ")
