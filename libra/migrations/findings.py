"""Reads the notes and warnings of a run's manifest as findings, also where a release stored only their text."""

import re
from collections.abc import Mapping
from typing import Any, Final

from libra.core.findings import Finding, Level

_CODES: Final = {
    "extrapolated": r"^the costs were fitted to",
    "never_acted": r"never acted",
    "scale_model": r"^this is a scale model",
    "simulated_whole": r"^the job is simulated whole",
    "killed": r"^the driver was killed",
    "changed_at_resume": r" changed .*after step ",
}
"""The codes by which results select messages, each with its wording in the releases that stored no codes."""


def stored_notes(manifest: Mapping[str, Any]) -> list[Finding]:
    """Return the manifest's `notes`."""
    return _stored(manifest, "notes", Level.DETAIL)


def stored_warnings(manifest: Mapping[str, Any]) -> list[Finding]:
    """Return the manifest's `warnings`."""
    return _stored(manifest, "warnings", Level.WARNING)


def _stored(manifest: Mapping[str, Any], name: str, level: Level) -> list[Finding]:
    known: dict[str, Finding] = {each: each for each in map(Finding.from_plain, manifest.get("findings", ()))}
    return [known.get(line) or Finding(_code_of(line), level, line) for line in manifest.get(name, ())]


def _code_of(message: str) -> str:
    return next((code for code, wording in _CODES.items() if re.search(wording, message)), "")
