# pyarrow has no type stubs, so the type checker cannot infer its return types.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false
"""A reader for CSV-like files that detects the separator and header, and skips titles and blank rows.

`Delimited.rows` is the reference implementation and tracks line numbers. `Delimited.batches` returns the same
rows many times faster through Arrow, and raises `Irregular` if the results might differ.
"""

import csv
import io
import re
from collections.abc import Collection, Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, TextIO

import numpy as np
import pyarrow as pa
import pyarrow.csv

from libra.core.errors import UserError
from libra.system.tables import streams
from libra.system.tables.arrow import compute, to_numbers
from libra.system.tables.names import folded
from libra.system.tables.streams import CONTAINERS, SAMPLE_BYTES, Stream, Unreadable, bounded_json, not_utf8

_SEPARATORS: Final = ",\t;|"
_SAMPLE_ROWS: Final = 40
_arrow_csv: Final[Any] = pyarrow.csv

_NESTED_JSON: Final = re.compile(r'(\[\s*)?\{\s*"|\[\s*"')

# The default limit of 131,072 characters rejects logs that contain whole prompts. It can only be set
# globally.
csv.field_size_limit(max(csv.field_size_limit(), 2**31 - 1))


class Irregular(Exception):
    """Raised if a CSV file cannot be read with Arrow and needs the slower `Delimited.rows`."""


@dataclass(frozen=True)
class Delimited:
    """A CSV-like file with its detected separator and header.

    Attributes:
        header: The column names, some of which may be empty.
        padded: Whether spaces follow the separators.
    """

    stream: Stream
    separator: str
    header: tuple[str, ...]
    header_line: int
    padded: bool

    def rows(self) -> Generator[tuple[int, list[str] | Unreadable]]:
        """Yield (last line number, fields) for each non-blank row, with `Unreadable` for a malformed row.

        Raises:
            UserError: If a quote is never closed.
        """
        width = len(self.header)
        named = max(i for i, name in enumerate(self.header) if name) + 1
        with self.stream.text() as file:
            lines = _Lines(file, self)
            reader = csv.reader(lines, delimiter=self.separator, skipinitialspace=self.padded)
            line = self.header_line
            for row in reader:
                if lines.exhausted:
                    raise UserError(f"{self.stream.path}, line {line + 1}: a quote is never closed; close it")
                line = lines.row_ended_at = self.header_line + reader.line_num
                text = "".join(row)
                if not text or text.isspace():
                    continue
                if not_utf8(text):
                    yield line, Unreadable("not UTF-8 text", "save the file as UTF-8")
                elif len(row) < named or "".join(row[width:]).strip():
                    fields = f"{len(row)} fields under {width} column names"
                    yield line, Unreadable(fields, "add or remove fields")
                else:
                    yield line, row

    def batches(self) -> Generator[Any]:
        """Yield the non-blank rows as Arrow batches of strings, with columns named by position.

        Raises:
            Irregular: If Arrow might parse the file differently from `rows`.
        """
        with self.stream.text() as file:
            is_utf8 = file.encoding.startswith("utf-8")
        if self.padded or not is_utf8:
            raise Irregular
        names = [str(i) for i in range(len(self.header))]
        compression = "gzip" if self.stream.gzipped else None
        last = ""
        try:
            with pa.input_stream(str(self.stream.path), compression=compression) as file:
                reader = _arrow_csv.open_csv(
                    file,
                    _arrow_csv.ReadOptions(use_threads=False, skip_rows=self.header_line, column_names=names),
                    _arrow_csv.ParseOptions(delimiter=self.separator, newlines_in_values=True),
                    _arrow_csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string())),
                )
                for batch in reader:
                    if batch.num_rows:
                        last = batch.columns[-1][-1].as_py()
                        yield _without_blank_rows(batch)
        except (pa.ArrowException, OSError, UnicodeError) as error:
            raise Irregular from error
        if "\n" in last or "\r" in last:  # Arrow silently accepts an unclosed quote.
            raise Irregular


class _Lines:
    """An iterator over the lines below a CSV header, which raises `UserError` if a row exceeds a size limit.

    Attributes:
        row_ended_at: The last line of the latest row, which the reader sets.
        exhausted: Whether the file has ended. A row that is returned after that has an unclosed quote.
    """

    def __init__(self, file: TextIO, layout: Delimited) -> None:
        self._file, self._layout = file, layout
        self.row_ended_at = layout.header_line
        self.exhausted = False

    def __iter__(self) -> Iterator[str]:
        path, bounds = self._layout.stream.path, (streams.MAX_ROW_BYTES, self._layout.separator)
        lines = enumerate(streams.bounded_lines(self._file, path, *bounds), 1)
        size = streams.Size(*bounds)
        for number, line in islice(lines, self._layout.header_line, None):
            if further := number - self.row_ended_at - 1:  # A quoted cell goes on.
                size = streams.Size(*bounds) if further == 1 else size
                size.add(line)
                if size.excess or further >= streams.MAX_ROW_LINES:
                    excess = size.excess or f"has more than {streams.MAX_ROW_LINES:,} lines"
                    raise UserError(
                        f"{path}, line {self.row_ended_at + 1}: the row {excess}, which is the limit",
                        fix="close its quote, or shorten it",
                    )
            yield line
        self.exhausted = True


def _without_blank_rows(batch: Any) -> Any:
    blank = np.ones(batch.num_rows, dtype=np.bool_)
    for column in batch.columns:
        trimmed = compute().utf8_trim_whitespace(column)
        blank &= to_numbers(compute().binary_length(trimmed), np.int32) == 0
        if not blank.any():
            return batch
    return batch.filter(pa.array(~blank))


def find_layout(stream: Stream, known: Collection[str]) -> Delimited:
    """Detect the separator and header row of a CSV-like file, or raise `UserError`.

    Args:
        known: Expected column names, which make the detection reliable.
    """
    path = stream.path
    wanted = {folded(name) for name in known}
    found = [each for separator in _SEPARATORS if (each := _candidate(stream, separator, wanted))]
    if not found:
        raise UserError(f"{path}, line 1: no header; the first line must name the columns")
    layout = max(found, key=lambda each: each[0])[1]
    place = f"{path}, line {layout.header_line}"
    if not any(layout.header):
        raise UserError(f"{place}: no header; the first line must name the columns")
    if len(layout.header) > streams.MAX_COLUMNS:
        raise streams.beyond_limit(place, f"has more than {streams.MAX_COLUMNS:,} columns")
    if not stream.is_whole and len(io.StringIO(stream.sample, newline="").readlines()) <= layout.header_line:
        raise streams.beyond_limit(place, f"the header takes more than {SAMPLE_BYTES // 1024} KiB")
    if any("\ufffd" in name or "\0" in name for name in layout.header):
        raise UserError(f"{place}: not UTF-8 text; save the file in UTF-8 as {CONTAINERS}")
    seen: set[str] = set()
    for name in filter(None, layout.header):
        if name in seen:
            raise UserError(f"{place}, column {name[:40]}: named twice; rename one")
        seen.add(name)
    return layout


def _candidate(stream: Stream, separator: str, known: set[str]) -> tuple[tuple[int, ...], Delimited] | None:
    """Return (fit score, layout) for parsing the file with this separator, or None if it has no rows."""
    reader = csv.reader(io.StringIO(stream.sample, newline=""), delimiter=separator)
    rows = list(islice(((reader.line_num, row) for row in reader if "".join(row).strip()), _SAMPLE_ROWS))
    if not rows:
        return None
    matches = [len(known & {folded(cell.strip(' "')[:100]) for cell in row}) for _, row in rows]
    if max(matches) > 1:
        at = matches.index(max(matches))
    else:  # Title and export metadata rows fill at most half as many cells as data rows.
        filled = [sum(1 for cell in row if cell.strip()) for _, row in rows]
        usual = sorted(filled)[len(filled) // 2]
        at = next(i for i, count in enumerate(filled) if 2 * count > usual)
    line, header = rows[at]
    below = [len(row) == len(header) for _, row in rows[at + 1 :]]
    regular = len(header) > 1 and 2 * sum(below) >= len(below)
    padded = len(header) > 1 and all(cell.startswith(" ") for cell in header[1:])
    names = tuple(cell.strip().strip('"') if padded else cell.strip() for cell in header)
    score = (matches[at], regular, -at if regular else 0, len(header) if regular else 0)
    return score, Delimited(stream, separator, names, line, padded)


def csv_value(text: str) -> Any:
    """Decode a CSV cell that contains a JSON object, or a JSON list of objects or strings.

    Any other text is returned unchanged, and an empty cell becomes None.
    """
    if _NESTED_JSON.match(text):
        with suppress(ValueError, RecursionError):
            return bounded_json(text)
    return text or None
