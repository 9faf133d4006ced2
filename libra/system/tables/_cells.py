"""The value of a cell of a CSV file."""

import json
import re
from contextlib import suppress
from typing import Any, Final

_NESTED_JSON: Final = re.compile(r'(\[\s*)?\{\s*"|\[\s*"')


def csv_value(text: str) -> Any:
    """Return the text, None if it is empty, or the JSON object or list of objects or texts that it holds."""
    if _NESTED_JSON.match(text):
        with suppress(ValueError, RecursionError):
            return json.loads(text)
    return text or None
