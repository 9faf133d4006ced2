"""Tells from the output of hidden tests whether they started, and if not, why."""

import re
from collections.abc import Mapping
from typing import Final

from executor.tasks.repos.outcomes import read_outcomes
from executor.tasks.repos.places import STARTED

_MISSING_NAME: Final = re.compile(
    r"(?:cannot import name |module '[\w.]+' has no attribute |No module named '\w+\.)(?!.*-packages)"
)
"""Python's words for a name that a module lacks, unless that module is an installed one."""
_ERROR: Final = re.compile(r"^(?:E +)?(\w+Error: .*)$", re.MULTILINE)
_SHOWN_CHARACTERS: Final = 200


def have_started(output: str, expected: Mapping[str, str]) -> bool:
    """Whether any of the expected tests has an outcome. A test file that cannot be loaded has one of its own."""
    return not expected.keys().isdisjoint(read_outcomes(output))


def wait_for_the_repair(output: str) -> bool:
    """Whether the tests could not be loaded because they import a name that the repair has to add."""
    return bool(_MISSING_NAME.search(output))


def last_words(output: str) -> str:
    """Return the last exception in the output, or else its last line."""
    lines = _ERROR.findall(output) or output.replace(STARTED, "").strip().splitlines() or ["nothing"]
    return lines[-1].strip()[:_SHOWN_CHARACTERS]
