"""What tests say of themselves: the outcome of each, read from what pytest or unittest prints.

Names are those of R2E-Gym's `expected_output_json`: what follows the file, joined by dots (`TestQueue.test_order`).
"""

import json
import re
from collections.abc import Mapping
from typing import Final

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_PYTEST = re.compile(r"^(PASSED|FAILED|ERROR) [^:\s]+::(.+)$", re.MULTILINE)
_UNITTEST = re.compile(r"^(\w+) \(([\w.]+)\) \.\.\. .*?(ok|FAIL|ERROR)$", re.MULTILINE)
_WORDS: Final = {"ok": "PASSED", "FAIL": "FAILED", "ERROR": "ERROR"}


def read_outcomes(output: str) -> dict[str, str]:
    """PASSED, FAILED or ERROR by name: of pytest's short summary (`-rA`), else of unittest's lines (`-v`)."""
    text = _COLOUR.sub("", output).replace("\r", "")
    _, summary, listed = text.rpartition("short test summary info")
    if summary:
        return {_name(match[2]): match[1] for match in _PYTEST.finditer(listed)}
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
    if not partial:
        return float(dict(outcomes) == dict(expected))
    return sum(outcomes.get(name) == word for name, word in expected.items()) / len(expected)


def _name(text: str) -> str:
    """Without what pytest adds of a failure's message."""
    return ".".join(text.split(" - ")[0].strip().split("::"))
