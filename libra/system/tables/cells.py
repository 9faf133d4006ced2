"""Decodes the cells of a CSV file."""

import re
from contextlib import suppress
from typing import Any, Final

from libra.system.tables.limits import bounded_json

_NESTED_JSON: Final = re.compile(r'(\[\s*)?\{\s*"|\[\s*"')


def csv_value(text: str) -> Any:
    """Decode a CSV cell that contains a JSON object, or a JSON list of objects or strings.

    Any other text is returned unchanged, and an empty cell becomes None.
    """
    if _NESTED_JSON.match(text):
        with suppress(ValueError, RecursionError):
            return bounded_json(text)
    return text or None
