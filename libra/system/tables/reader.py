# pyarrow has no type stubs, so the type checker cannot infer its return types.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false
"""Reads a data file in any supported format, record by record or as a `Table` of selected columns.

Both ways stream the file, so unwanted data is not kept. Gzipped Parquet and single JSON values are read whole.
"""

import json
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import cache, cached_property
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, TextIO

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from libra.core.errors import UserError
from libra.system.tables import streams
from libra.system.tables.delimited import Irregular, find_layout
from libra.system.tables.delimited import csv_value as _cell
from libra.system.tables.json_type import has_json, with_json_decoded
from libra.system.tables.names import find_name, items_of, top_name, value_at
from libra.system.tables.streams import BadRecord, Stream, Unreadable, binary, not_utf8, open_stream
from libra.system.tables.table import Cells, Ints, Lines, Table, to_array, to_text

RowFilter = Callable[[Cells], npt.NDArray[np.bool_]]
"""A function that is called on each batch of rows in order, and returns a mask of the rows to keep."""

_Batch = tuple[dict[str, Any], Ints]
"""A batch of rows, as Arrow arrays by column name plus the row numbers."""

_BATCH_ROWS: Final = 4096

_BLOCK_CHARS: Final = 1 << 16
_GROWTH: Final = 7
"""How fast the buffer grows. An incomplete value is parsed again each time."""
_DECODER: Final = json.JSONDecoder()


def read_table(path: Path, known: Collection[str] = ()) -> Table:
    """Read all columns of a data file, or raise `UserError`.

    Args:
        known: Expected column names, which help to find the header below title rows.
    """
    return TableFile(path, known).read()


class TableFile:
    """A reader for a CSV, JSON, JSON Lines or Parquet file. Other formats raise `UserError`."""

    def __init__(self, path: Path, known: Collection[str] = ()) -> None:
        self.path = path
        self._stream = open_stream(path)
        container = self._stream.container
        self._layout = find_layout(self._stream, known) if container == "delimited" else None
        self.unit = {"parquet": "row", "json": "record"}.get(container, "line")
        if container in ("json", "jsonl") and self._stream.sample.lstrip("{ \t\r\n").startswith('"columns"'):
            self.unit = "row"
        self.header_line = self._layout.header_line if self._layout else 1

    @property
    def container(self) -> str:
        """The file format: `delimited`, `jsonl`, `json` or `parquet`."""
        return self._stream.container

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The column names. For a JSON file, these are the keys of the first record."""
        if self._layout is not None:
            return tuple(filter(None, self._layout.header))
        if self._stream.container == "parquet":
            return tuple(self.row_type.names)
        return tuple(self.first) if isinstance(self.first, dict) else ()

    @cached_property
    def row_type(self) -> Any:
        """The Arrow type of a Parquet file's rows, as a struct. Other formats have None."""
        if self._stream.container != "parquet":
            return None
        with self._parquet() as file:
            return pa.struct(file.schema_arrow)

    @cached_property
    def first(self) -> Any:
        """The file's first record."""
        with closing(self.values()) as values:
            for _, value in values:
                return value
        raise self._empty()

    def records(
        self, *, decode: bool = True, columns: Collection[str] | None = None
    ) -> Generator[tuple[int, Any]]:
        """Yield (line or row number, record), with `Unreadable` in place of a malformed record.

        A record may be any JSON value. Empty CSV cells become None.

        Args:
            decode: Whether to parse CSV cells that contain a JSON object, or a list of objects or strings.
            columns: The names or dotted paths that the caller needs. Only Parquet's records then lack the others.

        Raises:
            UserError: If the file itself is unreadable.
        """
        if self._layout is not None:
            header, read = self._layout.header, _cell if decode else _raw_cell
            for line, row in self._layout.rows():
                if isinstance(row, Unreadable):
                    yield line, row
                else:
                    yield line, {name: read(cell) for name, cell in zip(header, row, strict=False) if name}
        elif self._stream.container == "parquet":
            tops = (top_name(path, self.names) for path in columns or ())
            batches = self._parquet_batches(None if columns is None else sorted(set(filter(None, tops))))
            yield from enumerate(chain.from_iterable(map(_records_of, batches)), 1)
        else:
            read = _line_values if self._stream.container == "jsonl" else _document_values
            yield from _with_tables_unpacked(read(self._stream))

    def values(self) -> Generator[tuple[int, Any]]:
        """Yield (line or row number, record), and raise `UserError` at the first malformed record."""
        return self._readable(self.records())

    def read(
        self,
        columns: Mapping[str, str] | None = None,
        *,
        limit: int | None = None,
        row_filter: Callable[[], RowFilter] | None = None,
    ) -> Table:
        """Read the file into a `Table`, or raise `UserError`.

        Args:
            columns: Maps output names to column names or dotted paths in the file. Missing columns are
                skipped. None reads all columns.
            limit: The maximum number of rows to read, before filtering.
            row_filter: A factory for the function that selects the rows to keep. It is called again if
                reading restarts with the slower CSV parser.
        """
        seen = dict.fromkeys(self.names)
        layout = self._layout
        is_nested = any(top_name(path, seen) != find_name(path, seen) for path in (columns or {}).values())
        found, fields = _match_columns(columns, seen), self.row_type or ()
        reads_json = any(field.name in found.values() and has_json(field.type) for field in fields)
        if is_nested or reads_json or self._stream.container in ("json", "jsonl"):
            return self._table(self._record_batches(columns, limit, seen), columns, seen, row_filter)
        if layout is None:
            batches = _select_columns(
                self._parquet_batches(sorted(set(found.values()))), found, limit, first=1
            )
            return self._table(batches, columns, seen, row_filter)
        positions = {ours: layout.header.index(name) for ours, name in found.items()}
        if limit is None:
            with suppress(Irregular):
                batches = _select_columns(layout.batches(), positions, None, first=0)
                find_lines = cache(lambda: [line for line, _ in layout.rows()])
                return self._table(batches, columns, seen, row_filter, find_lines)
        batches = (
            ({ours: pa.array([row[i] for row in rows], pa.string()) for ours, i in positions.items()}, lines)
            for lines, rows in _batched(islice(self._readable(layout.rows()), limit))
        )
        return self._table(batches, columns, seen, row_filter)

    def _table(
        self,
        batches: Iterable[_Batch],
        columns: Mapping[str, str] | None,
        seen: Collection[str],
        row_filter: Callable[[], RowFilter] | None,
        find_lines: Callable[[], Sequence[int]] | None = None,
    ) -> Table:
        """Filter and concatenate batches of rows into a `Table`.

        Args:
            seen: All column names in the file.
            find_lines: Returns each row's line number, for batches that carry only row indices.
        """
        keep = row_filter() if row_filter else None
        kept: list[_Batch] = []
        for arrays, numbers in batches:
            if keep is not None:
                mask = np.ascontiguousarray(np.broadcast_to(keep(Cells(arrays)), len(numbers)))
                arrays = {name: array.filter(pa.array(mask)) for name, array in arrays.items()}
                numbers = numbers[mask]
            kept.append((arrays, numbers))
        if not any(len(numbers) for _, numbers in kept):
            raise self._empty()
        numbers = np.concatenate([numbers for _, numbers in kept])
        joined = {
            name: _concat_column([arrays.pop(name, None) or pa.nulls(len(rows)) for arrays, rows in kept])
            for name in dict.fromkeys(name for arrays, _ in kept for name in arrays)
        }
        paths = {name: (columns or {}).get(name, name) for name in joined}
        used = {top_name(path, seen) for path in paths.values()}
        return Table(
            self.path,
            joined,
            Lines(numbers, find_lines or (lambda: range(2**62))),
            unit=self.unit,
            header_line=self.header_line,
            labels={name: find_name(path, seen) or path for name, path in paths.items()},
            unused=tuple(name for name in seen if name not in used),
            decimal_comma=self._layout is not None and self._layout.separator != ",",
        )

    def _record_batches(
        self, columns: Mapping[str, str] | None, limit: int | None, seen: dict[str, None]
    ) -> Iterator[_Batch]:
        """Yield the file's records in batches of Arrow columns, and add every key found to `seen`."""
        for numbers, records in _batched(islice(self.values(), limit)):
            for number, record in zip(numbers, records, strict=True):
                if not isinstance(record, dict):
                    raise UserError(f"{self.path}, {self.unit} {number}: is not a JSON object; remove it")
            keys = dict.fromkeys(chain.from_iterable(records))
            seen.update(keys)
            arrays: dict[str, Any] = {}
            for ours, path in (columns or {key: key for key in keys}).items():
                if (key := find_name(path, keys)) is not None:
                    values = [each[key] if key in each else value_at(each, key) for each in records]
                    arrays[ours] = to_array(values)
                elif top_name(path, keys) is not None:
                    arrays[ours] = to_array([value_at(record, path) for record in records])
            yield arrays, numbers

    def _readable[T](self, records: Generator[tuple[int, T | Unreadable]]) -> Generator[tuple[int, T]]:
        with closing(records):
            for number, record in records:
                if isinstance(record, Unreadable):
                    raise BadRecord(f"{self.path}, {self.unit} {number}: {record.reason}; {record.fix}")
                yield number, record

    def _empty(self) -> UserError:
        what = "no rows below the header" if self._layout else "no records"
        return UserError(f"{self.path}, line {self.header_line}: {what}; the file is empty, write it again")

    def _parquet(self) -> Any:
        import pyarrow.parquet as pq

        source: Any = self.path
        if self._stream.gzipped:
            with binary(self.path, gzipped=True) as file:
                source = pa.BufferReader(content := file.read(streams.MAX_RECORD_BYTES + 1))
            if len(content) > streams.MAX_RECORD_BYTES:
                raise UserError(f"{self.path}: is a gzipped Parquet file of more than 100 MB; unpack it")
        try:
            return pq.ParquetFile(source)
        except (OSError, UnicodeDecodeError, pa.ArrowException) as error:
            raise self._not_parquet(0, error) from error

    def _parquet_batches(self, columns: list[str] | None) -> Iterator[Any]:
        num_rows = 0
        with self._parquet() as file:
            self._check_row_sizes(file.metadata)
            try:
                for batch in file.iter_batches(batch_size=_BATCH_ROWS, columns=columns):
                    yield batch
                    num_rows += batch.num_rows
            except (OSError, pa.ArrowException) as error:
                raise self._not_parquet(num_rows, error) from error

    def _check_row_sizes(self, metadata: Any) -> None:
        """Refuse a row group whose mean row exceeds the limit. Parquet does not record the size of single rows."""
        first = 1
        for group in map(metadata.row_group, range(metadata.num_row_groups)):
            if group.total_byte_size > streams.MAX_ROW_BYTES * max(1, group.num_rows):
                place = f"{self.path}, rows {first} to {first + group.num_rows - 1}"
                raise streams.beyond_limit(place, f"a row has more than {streams.MAX_ROW_BYTES // 10**6} MB")
            first += group.num_rows

    def _not_parquet(self, num_rows: int, error: Exception) -> UserError:
        reason = str(error).strip().split("\n")[0]
        return UserError(
            f"{self.path}: cannot be read as Parquet after row {num_rows} ({reason}); write it again"
        )


def _match_columns(columns: Mapping[str, str] | None, names: Collection[str]) -> dict[str, str]:
    """Map each requested column that exists in the file to the file's spelling of its name."""
    if columns is None:
        return {name: name for name in names}
    return {ours: name for ours, path in columns.items() if (name := find_name(path, names)) is not None}


def _select_columns(
    batches: Iterable[Any], columns: Mapping[str, str | int], limit: int | None, *, first: int
) -> Iterator[_Batch]:
    """Select columns from Arrow batches, and number the rows starting at `first`."""
    done = 0
    for batch in batches:
        part = batch if limit is None else batch.slice(0, limit - done)
        yield {ours: part.column(key) for ours, key in columns.items()}, first + done + np.arange(len(part))
        done += len(part)
        if done == limit:
            return


def _batched(items: Iterator[tuple[int, Any]]) -> Iterator[tuple[Ints, list[Any]]]:
    while batch := list(islice(items, _BATCH_ROWS)):
        yield np.array([number for number, _ in batch], dtype=np.int64), [item for _, item in batch]


def _concat_column(arrays: list[Any]) -> Any:
    """Concatenate a column's batches, unifying their types, which may differ in a JSON file."""
    types = {array.type for array in arrays} - {pa.null(), pa.list_(pa.null())}
    if len(types) == 1 or types == {pa.int64(), pa.float64()}:
        common = pa.float64() if len(types) == 2 else types.pop()
        with suppress(pa.ArrowException):
            return pa.concat_arrays([array.cast(common) for array in arrays])
    return pa.concat_arrays([to_text(array) for array in arrays])


def _raw_cell(text: str) -> Any:
    return text or None


def _records_of(batch: Any) -> list[Any]:
    """Convert an Arrow batch to dicts, with `Unreadable` for rows that contain invalid UTF-8 or JSON.

    The batch is converted row by row only if it contains such text.
    """
    try:
        records = batch.to_pylist()
        for field in (each for each in batch.schema if has_json(each.type)):
            for record in records:
                record[field.name] = with_json_decoded(record[field.name], field.type)
        return records
    except (ValueError, RecursionError) as error:
        if batch.num_rows > 1:
            return [_records_of(batch.slice(i, 1))[0] for i in range(batch.num_rows)]
        if isinstance(error, RecursionError):
            return [Unreadable(streams.TOO_DEEP)]
        if not isinstance(error, UnicodeDecodeError):
            return [Unreadable(f"has a value that does not fit its column's type ({error})")]
        byte = f"byte {error.start + 1} of a text is 0x{error.object[error.start]:02x}"
        return [Unreadable(f"is not UTF-8 ({byte})")]


def _line_values(stream: Stream) -> Generator[tuple[int, Any]]:
    """Yield (line number, value) from a JSON Lines file, with `Unreadable` for an invalid line."""
    with stream.text() as file:
        for number, line in enumerate(streams.bounded_lines(file, stream.path), 1):
            if not line.isspace():
                try:
                    value = _parsed(line.removeprefix("\ufeff"))
                except RecursionError:
                    raise streams.beyond_limit(f"{stream.path}, line {number}", streams.TOO_DEEP) from None
                yield number, value


def _parsed(line: str) -> Any:
    if problem := not_utf8(line):
        return Unreadable(f"is not UTF-8 ({problem})", "save the file as UTF-8")
    try:
        return streams.bounded_json(line)
    except json.JSONDecodeError as error:
        return Unreadable(f"is not JSON ({error.msg} at character {error.pos + 1})")
    except ValueError as error:
        return Unreadable(f"is not JSON ({error})")


def _document_values(stream: Stream) -> Generator[tuple[int, Any]]:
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


def _with_tables_unpacked(values: Generator[tuple[int, Any]]) -> Generator[tuple[int, Any]]:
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
                streams.check_depth(value)
            except json.JSONDecodeError as error:
                cut_off = error.msg.startswith("Unterminated") or error.pos > len(self._text) - 16
                if not (cut_off and self._extend()):
                    self._at = error.pos
                    raise self.error(error.msg) from None
            except RecursionError:
                raise streams.beyond_limit(self._place(), streams.TOO_DEEP) from None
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
        """Read more of an incomplete JSON value, within the record size limits, and return False at EOF."""
        pieces, size = [self._text[self._at :]], streams.Size()
        size.add(pieces[0])
        if size.excess:
            raise streams.beyond_limit(self._place(), size.excess)
        for _ in range(1 + _GROWTH * len(pieces[0]) // _BLOCK_CHARS):
            if size.excess or not (piece := self._file.read(_BLOCK_CHARS)):
                break
            pieces.append(piece)
            size.add(piece)
        if pieces[1:]:
            self._lines_before += self._text.count("\n", 0, self._at)
            self._text, self._at = "".join(pieces), 0
        return bool(pieces[1:])
