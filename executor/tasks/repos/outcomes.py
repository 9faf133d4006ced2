"""What tests say of themselves: the outcome of each, read from what pytest or unittest prints.

Names are those of R2E-Gym's `expected_output_json`: what follows the file, joined by dots (`TestQueue.test_order`).
"""

import json
import re
from collections.abc import Mapping
from typing import Final

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_PYTEST = re.compile(r"^(PASSED|FAILED|ERROR) [^:\s]+::(.+)$", re.MULTILINE)
_SUMMARY_LINE = re.compile(r"^([A-Z]+) [^:\s]+::(.+)$", re.MULTILINE)
_UNITTEST = re.compile(r"^(\w+) \(([\w.]+)\) \.\.\. .*?(ok|FAIL|ERROR)$", re.MULTILINE)
_WORDS: Final = {"ok": "PASSED", "FAIL": "FAILED", "ERROR": "ERROR"}


class _PytestOutcomes(dict[str, str]):
    """Each test's outcome by the first word of its line. as_published: as R2E-Gym's own parser reads those lines."""

    as_published: Mapping[str, str]


def read_outcomes(output: str) -> dict[str, str]:
    """PASSED, FAILED or ERROR by name: of pytest's short summary (`-rA`), else of unittest's lines (`-v`)."""
    text = _COLOUR.sub("", output).replace("\r", "")
    _, summary, listed = text.rpartition("short test summary info")
    if summary:
        outcomes = _PytestOutcomes({_name(match[2]): match[1] for match in _PYTEST.finditer(listed)})
        outcomes.as_published = _as_published(listed)
        return outcomes
    return {
        # Python before 3.11 names the class only, later ones the test, too.
        f"{match[2].removesuffix(f'.{match[1]}').rpartition('.')[2]}.{match[1]}": _WORDS[match[3]]
        for match in _UNITTEST.finditer(text)
    }


def read_expected(text: str) -> dict[str, str]:
    """An `expected_output_json`. Raises ValueError where it is none, or names no test."""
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
    """1 where every test ended as expected and there is no other, else 0; partial: the share that did."""
    readings = [outcomes, outcomes.as_published] if isinstance(outcomes, _PytestOutcomes) else [outcomes]
    if not partial:
        return float(any(dict(reading) == dict(expected) for reading in readings))
    matches = (sum(reading.get(name) == word for name, word in expected.items()) for reading in readings)
    return max(matches) / len(expected)


def _as_published(summary: str) -> dict[str, str]:
    """R2E-Gym's expected outcomes have the first of PASSED, FAILED and ERROR that stands anywhere in a line.

    Here PASSED counts only as the first word, or a failing test could pass by printing it.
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
    """Without what pytest adds of a failure's message."""
    return ".".join(text.split(" - ")[0].strip().split("::"))
