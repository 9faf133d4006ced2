"""Parsing of per-test outcomes from the output of pytest or unittest.

Tests are named as in R2E-Gym's `expected_output_json`: the parts after the file name, joined by dots
(`TestQueue.test_order`).
"""

import json
import re
from collections.abc import Mapping
from typing import Final

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_PYTEST = re.compile(r"^(PASSED|FAILED|ERROR) [^:\s]+::(.+)$", re.MULTILINE)
_SUMMARY_LINE = re.compile(r"^([A-Z]+) [^:\s]+::(.+)$", re.MULTILINE)
_UNITTEST = re.compile(r"^(\w+) \(([\w.]+)\) \.\.\. .*?(ok|FAIL|ERROR)$", re.MULTILINE)
_UNITTEST_OUTCOMES: Final = {"ok": "PASSED", "FAIL": "FAILED", "ERROR": "ERROR"}


class _PytestOutcomes(dict[str, str]):
    """The outcome of each test, taken from the first word of its line in pytest's summary.

    Attributes:
        as_published: The outcomes as R2E-Gym's own parser reads the same lines.
    """

    as_published: Mapping[str, str]


def read_outcomes(output: str) -> dict[str, str]:
    """Parse test output into a mapping from test name to PASSED, FAILED or ERROR.

    Use pytest's short summary (`-rA`) if present, and otherwise unittest's verbose lines (`-v`).
    """
    text = _COLOUR.sub("", output).replace("\r", "")
    _, summary, listed = text.rpartition("short test summary info")
    if summary:
        outcomes = _PytestOutcomes({_name(match[2]): match[1] for match in _PYTEST.finditer(listed)})
        outcomes.as_published = _parse_like_r2e_gym(listed)
        return outcomes
    return {
        # Before Python 3.11, the parentheses give only the class. Later versions add the test name.
        f"{match[2].removesuffix(f'.{match[1]}').rpartition('.')[2]}.{match[1]}": _UNITTEST_OUTCOMES[match[3]]
        for match in _UNITTEST.finditer(text)
    }


def read_expected(text: str) -> dict[str, str]:
    """Parse R2E-Gym's `expected_output_json` into a mapping from test name to expected outcome.

    Raises:
        ValueError: If the text is not such a mapping, or lists no test.
    """
    try:
        found = json.loads(text)
    except ValueError as error:
        raise ValueError(f"is not JSON ({error})") from error
    if not isinstance(found, dict) or not all(isinstance(word, str) for word in found.values()):
        raise ValueError("is not a JSON object that maps tests to outcomes")
    expected = {_name(_COLOUR.sub("", name)): word for name, word in found.items() if name.strip()}
    if not expected:
        raise ValueError("names no test")
    return expected


def credit(outcomes: Mapping[str, str], expected: Mapping[str, str], *, partial: bool) -> float:
    """Return the reward for a test run: 1 if the outcomes match `expected` exactly, and otherwise 0.

    An outcome for a test that is not in `expected` prevents an exact match. Pytest output is also scored
    as R2E-Gym's parser reads it, and the better score counts.

    Args:
        partial: Return the fraction of expected outcomes that match instead.
    """
    readings = [outcomes, outcomes.as_published] if isinstance(outcomes, _PytestOutcomes) else [outcomes]
    if not partial:
        return float(any(dict(reading) == dict(expected) for reading in readings))
    matches = (sum(reading.get(name) == word for name, word in expected.items()) for reading in readings)
    return max(matches) / len(expected)


def _parse_like_r2e_gym(summary: str) -> dict[str, str]:
    """Parse pytest's summary like R2E-Gym, which searches each line for PASSED, then FAILED, then ERROR.

    Unlike in R2E-Gym, PASSED counts only as a line's first word, so that a failing test cannot pass by
    printing "PASSED".
    """
    outcomes: dict[str, str] = {}
    for match in _SUMMARY_LINE.finditer(summary):
        words = (
            ["PASSED"] if match[1] == "PASSED" else [word for word in ("FAILED", "ERROR") if word in match[0]]
        )
        if words:
            outcomes[_name(match[2])] = words[0]
    return outcomes


def _name(text: str) -> str:
    """Convert a pytest test id to a dotted name, dropping any failure message."""
    return ".".join(text.split(" - ")[0].strip().split("::"))
