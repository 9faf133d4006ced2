"""The limits on one record of a data file, so that a small compressed file cannot exhaust the memory."""

import json
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final, TextIO

from libra.core.errors import UserError

MAX_RECORD_BYTES: Final = 100_000_000
"""The limit on a line of JSON Lines, and on an item of a JSON array or else the whole document."""
MAX_ROW_BYTES: Final = 32_000_000
"""The limit on a row of a CSV or Parquet file, and so on a cell. Python's CSV parser needs four times as much."""
MAX_VALUES: Final = 5_000_000
"""The limit on the commas or other separators in a record, each of which may become a Python object."""
MAX_ROW_LINES: Final = 500_000
MAX_COLUMNS: Final = 10_000
MAX_DEPTH: Final = 100
TOO_DEEP: Final = f"is nested more than {MAX_DEPTH} levels deep"
PIECE_CHARACTERS: Final = 1 << 20


def beyond_limit(place: str, problem: str) -> UserError:
    """Return the error for a record that exceeds a limit."""
    return UserError(f"{problem}, which is the limit", place=place, fix="shorten, split or remove it")


class Size:
    """The size of a record that is read in pieces."""

    def __init__(self, max_bytes: int = MAX_RECORD_BYTES, separator: str = ",") -> None:
        self._max_bytes, self._separator = max_bytes, separator
        self._bytes = self._values = 0

    def add(self, piece: str) -> None:
        """Count the next piece of the record."""
        self._bytes += len(piece) if piece.isascii() else len(piece.encode(errors="replace"))
        self._values += piece.count(self._separator)

    @property
    def excess(self) -> str:
        """The limit that the record exceeds, or ""."""
        if self._bytes > self._max_bytes:
            return f"has more than {self._max_bytes // 10**6} MB"
        return f"has more than {MAX_VALUES:,} values" if self._values > MAX_VALUES else ""


def bounded_lines(
    file: TextIO, path: Path, max_bytes: int = MAX_RECORD_BYTES, separator: str = ","
) -> Generator[str]:
    """Yield a file's lines, and raise `UserError` as soon as one exceeds a limit."""
    number = 0
    while line := file.readline(PIECE_CHARACTERS):
        number += 1
        if len(line) == PIECE_CHARACTERS:
            pieces, size = list[str](), Size(max_bytes, separator)
            while line:
                pieces.append(line)
                size.add(line)
                if size.excess:
                    raise beyond_limit(f"{path}, line {number}", size.excess)
                line = "" if line.endswith(("\n", "\r")) else file.readline(PIECE_CHARACTERS)
            line = "".join(pieces)
            pieces.clear()
        yield line


def check_depth(value: Any) -> None:
    """Raise `RecursionError`, as the JSON parser does further down, if a value is nested beyond `MAX_DEPTH`."""
    level: list[Any] = [[value]]
    for _ in range(MAX_DEPTH + 1):
        parts = (each.values() if hasattr(each, "values") else each for each in level)
        if not (level := [item for part in parts for item in part if type(item) in (dict, list)]):
            return
    raise RecursionError(TOO_DEEP)


def bounded_json(text: str) -> Any:
    """Parse JSON like `json.loads`, with the limit of `check_depth`."""
    value = json.loads(text)
    if text.count("[") + text.count("{") > MAX_DEPTH:
        check_depth(value)
    return value
