"""Judging of a model-written program against test cases.

Outputs are compared outside the sandbox, so a program can pass only by producing the right ones. Whitespace
between words is ignored in printed text, but returned strings must match exactly. Floating-point numbers have
a tolerance of 1e-6.
"""

import json
import math
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, TypeGuard

from executor.tasks.programs import answer_cases
from executor.tasks.tools.python_tool import SET_DEFAULTS
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from executor.tasks.tools.sandbox import Sandbox
from libra.core.ids import ToolStatus

_TOLERANCE: Final = 1e-6
_MAX_OUTPUT_BYTES: Final = 1 << 25
_MAX_SHOWN: Final = 300
_MAX_DIGITS: Final = 100_000
"""The maximum digits in a tested function's integer argument or result. Parsing time is quadratic in them."""


@dataclass(frozen=True, slots=True)
class Case:
    """One test case of a programming task.

    Attributes:
        given: The stdin text, or a list of arguments.
        expected: The expected stdout, or the return value as decoded JSON.
        may_be_wrapped: Whether the dataset may have wrapped the return value in a one-element list.
    """

    given: Any
    expected: Any
    may_be_wrapped: bool = field(default=True, compare=False)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of running a program on its test cases.

    Attributes:
        right: Whether each case passed.
        remark: A description of the first failure.
        late: Whether the first failure was a timeout.
    """

    right: tuple[bool, ...]
    remark: str = ""
    late: bool = False

    @property
    def share(self) -> float:
        """The fraction of test cases that passed."""
        return sum(self.right) / len(self.right)


@contextmanager
def long_integers() -> Iterator[None]:
    """Temporarily raise Python's 4,300-digit limit, so that JSON can contain longer integers."""
    before = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(before and max(before, _MAX_DIGITS))
    try:
        yield
    finally:
        sys.set_int_max_str_digits(before)


async def judge(
    sandbox: Sandbox,
    code: str,
    function: str,
    cases: Sequence[Case],
    *,
    case_limit_s: float,
    time_limit_s: float,
    packages: bool = False,
) -> tuple[Verdict, ToolResult]:
    """Run a program on test cases in a sandbox, and return the verdict and the sandbox's raw result.

    The raw result is returned so that callers can report the run's latency.

    Args:
        function: The function to call, or "" if the program uses stdin and stdout.
        time_limit_s: The time limit for all cases together.
        packages: Whether the program may import installed packages.

    Raises:
        EnvironmentFailed: If the sandbox fails before running the program.
    """
    job = {
        "code": code,
        "function": function,
        "given": [case.given for case in cases],
        "case_limit_s": case_limit_s,
        "setup": SET_DEFAULTS,
    }
    argv = (sys.executable, "-I", "-B", *(() if packages else ("-S",)), answer_cases.__file__)
    with long_integers():
        stdin = json.dumps(job).encode()
    run = await sandbox.run(
        argv,
        stdin=stdin,
        time_limit_s=time_limit_s,
        folder=True,
        readable=(answer_cases.__file__,),
        output_limit_bytes=min(_MAX_OUTPUT_BYTES, sandbox.config.flood_limit_bytes),
    )
    _, ready, answers = run.payload.partition(answer_cases.READY)
    if not ready:
        raise EnvironmentFailed(f"the sandbox did not start: {' '.join(run.payload.split())[-_MAX_SHOWN:]}")
    lines = answers.split("\n")
    right: list[bool] = []
    remark, late = "", False
    for i, case in enumerate(cases):
        case_result = _read(lines[i]) if i < len(lines) else None
        right.append(
            case_result is not None
            and "answer" in case_result
            and is_right(case_result["answer"], case, function)
        )
        if not right[-1] and not remark:
            late = run.status is ToolStatus.TIMEOUT if case_result is None else "late" in case_result
            remark = _describe_failure(case, case_result, late, run)
    return Verdict(tuple(right), remark, late), run


def is_right(answer: Any, case: Case, function: str) -> bool:
    """Return whether a program's output matches the case's expected output, with a tolerance for floats.

    Printed text is compared word by word, and the result of a `function` by value.
    """
    if function:
        return _same_value(answer, case.expected) or (
            case.may_be_wrapped and _same_value([answer], case.expected)
        )
    if not isinstance(answer, str):
        return False
    said, meant = answer.split(), case.expected.split()
    return len(said) == len(meant) and all(map(_same_word, said, meant))


def _same_value(answer: Any, expected: Any) -> bool:
    if isinstance(answer, list) and isinstance(expected, list):
        return len(answer) == len(expected) and all(map(_same_value, answer, expected))
    if isinstance(answer, dict) and isinstance(expected, dict):
        return answer.keys() == expected.keys() and all(
            _same_value(answer[key], expected[key]) for key in answer
        )
    if isinstance(answer, float) and type(expected) is int:  # The tolerance must not cover the next integer.
        return _close(answer, expected) and round(answer) == expected
    if isinstance(answer, float) or isinstance(expected, float):
        return _is_number(answer) and _is_number(expected) and _close(answer, expected)
    return type(answer) is type(expected) and answer == expected


def _same_word(said: str, meant: str) -> bool:
    if said == meant:
        return True
    if "." not in meant:
        return False
    try:
        return _close(float(said), float(meant))
    except ValueError:
        return False


def _close(a: float, b: float) -> bool:
    try:
        return math.isclose(a, b, rel_tol=_TOLERANCE, abs_tol=_TOLERANCE)
    except OverflowError:  # An integer is too large for a float.
        return False


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and not isinstance(value, bool)


@long_integers()
def _read(line: str) -> dict[str, Any] | None:
    try:
        found = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return found if isinstance(found, dict) else None


def _describe_failure(case: Case, said: dict[str, Any] | None, late: bool, run: ToolResult) -> str:
    given = _short(case.given)
    if late:
        return f"With {given} it ran out of time."
    if said is None:
        return f"With {given} it was killed.\n{run.payload[-_MAX_SHOWN:]}"
    if "error" in said:
        return f"With {given} it failed:\n{str(said['error']).strip()}"
    return f"With {given} the answer is {_short(said.get('answer'))}, and should be {_short(case.expected)}."


@long_integers()
def _short(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}... ({len(text)} characters)"
