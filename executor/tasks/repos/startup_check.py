"""Diagnosis of whether hidden tests started, and why not, from their output."""

import re
from collections.abc import Mapping
from typing import Final

from executor.tasks.repos.outcomes import read_outcomes

_MISSING_NAME: Final = re.compile(
    r"(?:cannot import name |module '[\w.]+' has no attribute |No module named '\w+\.)(?!.*-packages)"
)
"""Matches Python's errors for a name that is missing from a module, except in installed packages."""
_ERROR: Final = re.compile(r"^(?:E +)?(\w+Error: .*)$", re.MULTILINE)
_SHOWN_CHARACTERS: Final = 200


def have_started(output: str, expected: Mapping[str, str]) -> bool:
    """Return whether the output reports an outcome for any of the expected tests.

    An error reported for a whole test file that fails to load does not count.
    """
    return not expected.keys().isdisjoint(read_outcomes(output))


def wait_for_the_repair(output: str) -> bool:
    """Return whether the tests failed to load because they import a name that the fix has to add."""
    return bool(_MISSING_NAME.search(output))


def last_words(output: str) -> str:
    """Return the last exception message in the test output, or else its last line."""
    lines = _ERROR.findall(output) or output.strip().splitlines() or ["nothing"]
    return lines[-1].strip()[:_SHOWN_CHARACTERS]
