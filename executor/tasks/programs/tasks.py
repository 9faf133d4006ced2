"""Parsing of programming tasks with test cases from two public dataset formats.

- `question`, optional `starter_code`, and `test_cases` or `input_output` (with `inputs`, `outputs` and, for a
  function, `fn_name`).
- LiveCodeBench's `question_content`, `starter_code`, `public_test_cases`, `private_test_cases` and
  `metadata`. Private tests may be compressed, and their content is only ever loaded as text.
"""

import base64
import io
import json
import pickle
import zlib
from dataclasses import dataclass, field
from typing import Any

from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.programs.judge import Case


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
