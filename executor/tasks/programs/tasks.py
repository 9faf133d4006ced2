"""Programming tasks with test cases: read from two public dataset formats, or generated.

- `question`, optional `starter_code`, and `test_cases` or `input_output` (with `inputs`, `outputs` and, for a
  function, `fn_name`).
- LiveCodeBench's `question_content`, `starter_code`, `public_test_cases`, `private_test_cases` and
  `metadata`. Private tests may be compressed, and their content is only ever loaded as text.

The generated tasks are short `functions`, and one-character answers (`characters`). Even a random model sometimes
solves a `characters` task. The expected outputs of `functions` tasks come from the functions below, so each has a
known solution (`solutions`).
"""

import base64
import inspect
import io
import json
import pickle
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.programs.judge import Case
from libra.config.tasks.coding import MadeKind
from libra.core.streams import stream


@dataclass(frozen=True, slots=True)
class ProgramTask:
    """A programming problem with its test cases.

    Attributes:
        hidden: The test cases that determine the reward. Never empty.
        examples: The test cases on which the agent may try its program.
        function: The function to define, or "" if the program uses stdin and stdout.
        solution: A reference program, if the dataset has one.
    """

    question: str
    hidden: tuple[Case, ...]
    examples: tuple[Case, ...] = ()
    function: str = ""
    starter_code: str = ""
    solution: str = field(default="", compare=False)


def read_task(row: Row) -> ProgramTask:
    """Parse a dataset row into a programming task. Raises BadRow if the row is invalid."""
    starter = row.text("starter_code", may_be_empty=True) if row.has("starter_code") else ""
    if row.has("question_content"):
        return _read_livecodebench(row, starter)
    column = "input_output" if row.has("input_output") and not row.has("test_cases") else "test_cases"
    tests = Row(_mapping(row.decoded(column), column))
    function = tests.text("fn_name", may_be_empty=True) if tests.has("fn_name") else ""
    inputs, outputs = _list(tests.value("inputs"), "inputs"), _list(tests.value("outputs"), "outputs")
    if len(inputs) != len(outputs):
        raise BadRow(f"{column} has {len(inputs)} inputs and {len(outputs)} outputs")
    is_wrapped = all(isinstance(each, list) and len(each) == 1 for each in outputs)
    cases = tuple(_case(i, o, function, column, is_wrapped) for i, o in zip(inputs, outputs, strict=True))
    if not cases:
        raise BadRow(f"{column} is empty")
    return ProgramTask(row.text("question"), cases, cases[:1], function, starter, _solution(row))


def _solution(row: Row) -> str:
    value = next((row.nested(name) for name in ("solutions", "solution") if row.has(name)), "")
    first = value[0] if isinstance(value, list) and value else value
    return first if isinstance(first, str) and first != "[]" else ""


def _read_livecodebench(row: Row, starter: str) -> ProgramTask:
    about = _mapping(row.decoded("metadata"), "metadata") if row.has("metadata") else {}
    function = str(about.get("func_name") or "")
    examples = _livecodebench_cases(row.decoded("public_test_cases"), "public_test_cases", function)
    hidden = examples
    if row.has("private_test_cases"):
        hidden += _livecodebench_cases(
            _decode_private_tests(row.value("private_test_cases")), "private_test_cases", function
        )
    if not hidden:
        raise BadRow("public_test_cases is empty, and there are no others")
    return ProgramTask(row.text("question_content"), hidden, examples, function, starter)


def _livecodebench_cases(tests: Any, column: str, function: str) -> tuple[Case, ...]:
    cases: list[Case] = []
    for test in _list(tests, column):
        one = _mapping(test, column)
        try:
            given, expected = one["input"], one["output"]
            if function:  # Each line is one argument, in JSON.
                given = [json.loads(line) for line in given.split("\n") if line.strip()]
                expected = json.loads(expected)
        except (KeyError, ValueError, AttributeError) as error:
            raise BadRow(f"{column} has a test without input and output ({error})") from error
        cases.append(_case(given, expected, function, column, False))
    return tuple(cases)


def _case(given: Any, expected: Any, function: str, column: str, is_wrapped: bool) -> Case:
    if function:
        return Case(given if isinstance(given, list) else [given], expected, is_wrapped)
    if expected is None or isinstance(expected, dict):
        raise BadRow(f"{column} has an output that is neither text nor a list of lines")
    return Case(_lines(given), _lines(expected))


def _lines(value: Any) -> str:
    """Convert a test's input or output to text. A list becomes lines, and a nested list becomes words."""
    if not isinstance(value, list):
        return "" if value is None else str(value)
    return "\n".join(" ".join(map(str, line)) if isinstance(line, list) else str(line) for line in value)


class _TextOnly(pickle.Unpickler):
    """An unpickler that rejects all classes, since strings need none and a class could run arbitrary code."""

    def find_class(self, module_name: str, global_name: str, /) -> Any:
        raise pickle.UnpicklingError(f"it holds a {module_name}.{global_name}")


def _decode_private_tests(value: Any) -> Any:
    """Decode LiveCodeBench's private tests: plain JSON, or JSON that is pickled, compressed and in base64."""
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value)
    except ValueError:
        pass
    try:
        text = _TextOnly(io.BytesIO(zlib.decompress(base64.b64decode(value)))).load()
        return json.loads(text)
    except (ValueError, TypeError, EOFError, zlib.error, pickle.UnpicklingError) as error:
        raise BadRow(f"private_test_cases cannot be unpacked ({error})") from error


def _mapping(value: Any, name: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise BadRow(f"{name} is not a JSON object")
    return value


def _list(value: Any, name: str) -> list[Any]:
    if not isinstance(value, list):
        raise BadRow(f"{name} is not a list")
    return value


def _count_vowels(text):  # type: ignore[no-untyped-def]
    """How many letters of the text are one of a, e, i, o, u, in upper or lower case?"""
    return sum(letter in "aeiou" for letter in text.lower())


def _second_largest(numbers):  # type: ignore[no-untyped-def]
    """The second largest of the different numbers in the list, or None if there is only one."""
    different = sorted(set(numbers))
    return different[-2] if len(different) > 1 else None


def _digits_sum(number):  # type: ignore[no-untyped-def]
    """The sum of the decimal digits of a whole number, whatever its sign."""
    return sum(int(digit) for digit in str(abs(number)))


def _run_lengths(text):  # type: ignore[no-untyped-def]
    """Each run of equal characters as [character, length], in order."""
    runs = []
    for character in text:
        if runs and runs[-1][0] == character:
            runs[-1][1] += 1
        else:
            runs.append([character, 1])
    return runs


def _is_balanced(text):  # type: ignore[no-untyped-def]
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


def _common_prefix(words):  # type: ignore[no-untyped-def]
    """The longest text that all words begin with."""
    prefix = words[0] if words else ""
    for word in words:
        while not word.startswith(prefix):
            prefix = prefix[:-1]
    return prefix


def _collatz_steps(number):  # type: ignore[no-untyped-def]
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
    (_count_vowels, (("Hello",), ("",), ("AEIOU xyz",), ("rhythm",))),
    (_second_largest, (([3, 1, 2],), ([5, 5],), ([-1, -7, -1],), ([2, 9, 9, 4],))),
    (_digits_sum, ((123,), (0,), (-45,), (9999,))),
    (_run_lengths, (("aab",), ("",), ("abab",), ("zzzz",))),
    (_is_balanced, (("(a[b])",), ("(]",), ("((",), ("",), ("}",))),
    (rotate, (([1, 2, 3], 1), ([1, 2, 3], 5), ([], 2), ([1], 0))),
    (_common_prefix, ((["flow", "flat"],), ([],), (["a", "b"],), (["same", "same"],))),
    (_collatz_steps, ((6,), (1,), (27,), (2,))),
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
