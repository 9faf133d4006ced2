"""Reads the notes and warnings of a run's manifest as findings."""

from collections.abc import Mapping
from typing import Any

from libra.core.findings import Finding, Level
from libra.migrations.findings import code_of


def stored_notes(manifest: Mapping[str, Any]) -> list[Finding]:
    """Return the manifest's `notes`."""
    return _stored(manifest, "notes", Level.DETAIL)


def stored_warnings(manifest: Mapping[str, Any]) -> list[Finding]:
    """Return the manifest's `warnings`."""
    return _stored(manifest, "warnings", Level.WARNING)


def _stored(manifest: Mapping[str, Any], name: str, level: Level) -> list[Finding]:
    parts = {each: each for each in map(Finding.from_plain, manifest.get("findings", ()))}
    return [parts.get(line) or Finding(code_of(line), level, line) for line in manifest.get(name, ())]
