"""Gives codes to the stored messages of the releases that kept findings only as text."""

import re
from typing import Final

_CODES: Final = {
    "extrapolated": r"^the costs were fitted to",
    "never_acted": r"never acted",
    "scale_model": r"^this is a scale model",
    "simulated_whole": r"^the job is simulated whole",
    "killed": r"^the driver was killed",
    "changed_at_resume": r" changed .*after step ",
}
"""The codes by which results select messages, each with the wording of those releases."""


def code_of(message: str) -> str:
    """Return the code of a message that was stored without one, or "" if no result needs it."""
    return next((code for code, wording in _CODES.items() if re.search(wording, message)), "")
