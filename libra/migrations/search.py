"""Converts a stored `search.json`.

Earlier releases stored no alternatives, changes or launch command, and these cannot be recomputed. Readers
leave out what a result lacks.
"""

from typing import Any


def migrated_confirmation(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a search's `confirmation` with its sentence under `comparison`, which was once its `verdict`."""
    if "comparison" in stored or "verdict" not in stored:
        return stored
    return stored | {"comparison": stored["verdict"]}
