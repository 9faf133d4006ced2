"""Streaming parsers for JSON and JSON Lines files, which read only as far as the caller iterates."""

import json
from collections.abc import Generator
from contextlib import closing
from itertools import islice
from typing import Any, Final, TextIO

from libra.core.errors import UserError
from libra.system.tables import limits
from libra.system.tables.names import items_of, value_at
from libra.system.tables.streams import Stream, Unreadable, not_utf8

_BLOCK_CHARS: Final = 1 << 16
_GROWTH: Final = 7
"""How fast the buffer grows. An incomplete value is parsed again each time."""
_DECODER: Final = json.JSONDecoder()


def line_values(stream: Stream) -> Generator[tuple[int, Any]]:
    """Yield (line number, value) from a JSON Lines file, with `Unreadable` for an invalid line."""
    with stream.text() as file:
        for number, line in enumerate(limits.bounded_lines(file, stream.path), 1):
            if not line.isspace():
                try:
                    value = _parsed(line.removeprefix("\ufeff"))
                except RecursionError:
                    raise limits.beyond_limit(f"{stream.path}, line {number}", limits.TOO_DEEP) from None
                yield number, value


def _parsed(line: str) -> Any:
    if problem := not_utf8(line):
        return Unreadable(f"is not UTF-8 ({problem})", "save the file as UTF-8")
    try:
        return limits.bounded_json(line)
    except json.JSONDecodeError as error:
        return Unreadable(f"is not JSON ({error.msg} at character {error.pos + 1})")
    except ValueError as error:
        return Unreadable(f"is not JSON ({error})")


def document_values(stream: Stream) -> Generator[tuple[int, Any]]:
    """Yield the items of a JSON array, or concatenated JSON values, numbered from 1.

    Raises:
        UserError: If the JSON is invalid.
    """
    with stream.text() as file:
        text = _Buffer(stream, file)
        number = 0
        in_array = text.take("[")
        while text.peek() and not (in_array and text.peek() == "]"):
            if in_array and number and not text.take(","):
                raise text.error("Expecting ',' or ']'")
            number += 1
            yield number, text.value()
        if in_array and not text.take("]"):
            raise text.error("the array is not closed")
        if text.peek():
            raise text.error("text after the array")


def with_tables_unpacked(values: Generator[tuple[int, Any]]) -> Generator[tuple[int, Any]]:
    """Pass JSON values through, but expand a leading `{columns, data}` table into one dict per row.

    W&B and pandas save tables in this format.
    """
    with closing(values):
        for number, value in islice(values, 1):
            columns, rows = (items_of(value_at(value, key)) for key in ("columns", "data"))
            if columns and rows and isinstance(rows[0], list):
                yield from enumerate((_row(columns, each) for each in rows), 1)
            else:
                yield number, value
        yield from values


def _row(columns: list[Any], row: Any) -> Any:
    if len(cells := items_of(row)) != len(columns):
        return Unreadable(f"has {len(cells)} cells for {len(columns)} columns")
    return dict(zip(map(str, columns), cells, strict=True))


class _Buffer:
    """A read buffer for a JSON file that grows until it contains a complete value."""

    def __init__(self, stream: Stream, file: TextIO) -> None:
        self._path = stream.path
        self._file = file
        self._text = ""
        self._at = 0
        self._lines_before = 0

    def peek(self) -> str:
        """Skip whitespace and return the next character, or "" at EOF."""
        while self._at < len(self._text) or self._extend():
            if not self._text[self._at].isspace():
                return self._text[self._at]
            self._at += 1
        return ""

    def take(self, character: str) -> bool:
        """Consume `character` if it comes next, and return whether it did."""
        found = self.peek() == character
        self._at += found
        return found

    def value(self) -> Any:
        """Parse and consume the next JSON value."""
        self.peek()
        while True:
            try:
                value, end = _DECODER.raw_decode(self._text, self._at)
                limits.check_depth(value)
            except json.JSONDecodeError as error:
                cut_off = error.msg.startswith("Unterminated") or error.pos > len(self._text) - 16
                if not (cut_off and self._extend()):
                    self._at = error.pos
                    raise self.error(error.msg) from None
            except RecursionError:
                raise limits.beyond_limit(self._place(), limits.TOO_DEEP) from None
            except ValueError as error:
                raise self.error(str(error)) from None
            else:
                if end < len(self._text) or not self._extend():
                    bad = not_utf8(self._text[self._at : end])
                    self._at = end
                    return Unreadable("is not UTF-8", "save the file as UTF-8") if bad else value

    def error(self, what: str) -> UserError:
        """Return an invalid-JSON error that points to the current line."""
        return UserError(f"{self._place()}: is not JSON ({what}); correct it")

    def _place(self) -> str:
        line = self._lines_before + self._text.count("\n", 0, self._at) + 1
        return f"{self._path}, line {line}"

    def _extend(self) -> bool:
        """Read more of an incomplete value, up to its limits, and return whether the file had more."""
        pieces, size = [self._text[self._at :]], limits.Size()
        size.add(pieces[0])
        if size.excess:
            raise limits.beyond_limit(self._place(), size.excess)
        for _ in range(1 + _GROWTH * len(pieces[0]) // _BLOCK_CHARS):
            if size.excess or not (piece := self._file.read(_BLOCK_CHARS)):
                break
            pieces.append(piece)
            size.add(piece)
        if pieces[1:]:
            self._lines_before += self._text.count("\n", 0, self._at)
            self._text, self._at = "".join(pieces), 0
        return bool(pieces[1:])
