"""The writer of every CSV file that Libra produces."""

import csv
import io
from collections.abc import Iterable
from itertools import chain
from typing import Any, Final

_FORMULA_STARTS: Final = ("=", "+", "-", "@", "\t", "\r")


def csv_bytes(header: Iterable[object], rows: Iterable[Iterable[object]]) -> bytes:
    """Encode a table as CSV, so that a spreadsheet shows its text as text.

    Text that looks like a formula gets a leading apostrophe, and text beyond ASCII a byte order mark.
    """
    out = io.StringIO()
    csv.writer(out).writerows(map(_cell, row) for row in chain([header], rows))
    text = out.getvalue()
    return text.encode("ascii" if text.isascii() else "utf-8-sig", "replace")


def frame_csv_bytes(frame: Any) -> bytes:
    """Encode a DataFrame without its index, as `csv_bytes` does."""
    return csv_bytes(frame.columns, frame.itertuples(index=False, name=None))


def _cell(value: object) -> object:
    if not isinstance(value, str):
        return value if value == value else ""
    is_number = value[1:].replace(".", "", 1).isdecimal() and value[0] in "+-"
    return f"'{value}" if value.lstrip(" ").startswith(_FORMULA_STARTS) and not is_number else value
