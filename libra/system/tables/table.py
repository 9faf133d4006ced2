# pyarrow has no type stubs, so the type checker cannot infer its return types.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false
"""A table with typed column accessors, whose errors give the file, line and column.

Columns are converted in bulk, and are searched for the invalid cell only if conversion fails.
"""

import difflib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from pathlib import Path
from typing import Any, Final, cast

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from libra.core.errors import Text, UserError
from libra.system.tables.arrow import compute, from_numbers, to_numbers
from libra.system.tables.names import find_name, listed
from libra.system.tables.streams import BadRecord

Ints = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]

_FLAGS: Final = {"": np.nan, "0": 0.0, "1": 1.0, "0.0": 0.0, "1.0": 1.0, "false": 0.0, "true": 1.0}
_THOUSANDS: Final = r"^[1-9]\d{0,2}[.,]\d{3}$"
_EMPTY: Final = "is empty; fill it in or remove the line"


def to_array(values: Any) -> Any:
    """Convert values to an Arrow array, falling back to strings if their types are mixed."""
    if isinstance(values, pa.Array):
        return values
    if type(values) is np.ndarray and values.dtype == np.float64 and values.ndim == 1:
        return from_numbers(cast(Floats, values))
    try:
        return pa.array(values)
    except (pa.ArrowException, OverflowError, UnicodeError):
        return pa.array([_as_text(value) for value in values], pa.string())


def to_text(array: Any) -> Any:
    """Convert an Arrow array to strings, encoding nested values as JSON."""
    try:
        return array.cast(pa.string())
    except pa.ArrowException:
        return pa.array([_as_text(value) for value in array.to_pylist()], pa.string())


def _as_text(value: Any) -> str | None:
    if isinstance(value, str):
        return value.encode(errors="replace").decode()
    return None if value is None else json.dumps(value, default=str)


class Cells(Mapping[str, Sequence[str]]):
    """A case-insensitive mapping from column names to their cells, as stripped strings."""

    def __init__(self, columns: Mapping[str, Any]) -> None:
        self.arrays = {name: to_array(values) for name, values in columns.items()}
        self._lists: dict[str, list[str]] = {}

    def array(self, name: str) -> Any:
        """Return a column's underlying Arrow array."""
        return self.arrays[find_name(name, self.arrays) or name]

    def strings(self, name: str) -> Any:
        """Return a column as an Arrow array of stripped strings, with "" for nulls."""
        text = compute().utf8_trim_whitespace(to_text(self.array(name)))
        return text.fill_null("") if text.null_count else text

    def __getitem__(self, name: str) -> Sequence[str]:
        if name not in self._lists:
            self._lists[name] = _to_list(self.strings(name))
        return self._lists[name]

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and find_name(name, self.arrays) is not None

    def __iter__(self) -> Iterator[str]:
        return iter(self.arrays)

    def __len__(self) -> int:
        return len(self.arrays)


def _to_list(strings: Any) -> list[str]:
    if len(strings) < 100_000:  # Converting through NumPy is faster, but makes Arrow import pandas.
        return strings.to_pylist()
    return strings.to_numpy(zero_copy_only=False).tolist()


class Lines(Sequence[int]):
    """The line numbers of selected rows, computed lazily when an error message needs one.

    Args:
        find: Returns the line numbers of all rows.
    """

    def __init__(self, rows: Ints, find: Callable[[], Sequence[int]]) -> None:
        self._rows = rows
        self._find = find

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return list(Lines(self._rows[index], self._find))
        return self._find()[int(self._rows[index])]

    def __len__(self) -> int:
        return len(self._rows)


@dataclass(frozen=True)
class Table:
    """Rows read from a data file, with typed column accessors that report the location of bad cells.

    Attributes:
        lines: Each row's position in the file: its last line, or its row or record number.
        unit: What `lines` counts, such as "line", "row" or "record".
        labels: The file's own name for each column that was read.
        unused: The file's columns that were not read.
        decimal_comma: Whether numbers may be written like 0,5.
    """

    path: Path
    columns: Mapping[str, Any]
    lines: Sequence[int]
    unit: str = "line"
    header_line: int = 1
    labels: Mapping[str, str] = field(default_factory=dict[str, str])
    unused: tuple[str, ...] = ()
    decimal_comma: bool = False

    def __post_init__(self) -> None:
        if not isinstance(self.columns, Cells):
            object.__setattr__(self, "columns", Cells(self.columns))

    @property
    def _cells(self) -> Cells:
        return cast(Cells, self.columns)

    @property
    def num_rows(self) -> int:
        """The number of rows, excluding the header."""
        return len(self.lines)

    @property
    def header_place(self) -> str:
        """The file and line of the header, as a prefix for error messages."""
        return f"{self.path}, {self.unit} {self.header_line}"

    def take(self, rows: Ints) -> "Table":
        """Return a new table with the rows at these indices, in the given order."""
        columns = {name: array.take(pa.array(rows)) for name, array in self._cells.arrays.items()}
        lines = self.lines
        return replace(self, columns=columns, lines=Lines(rows, lambda: lines))

    def with_columns(self, **columns: Any) -> "Table":
        """Return the table with these columns added or replaced."""
        return replace(self, columns={**self._cells.arrays, **columns})

    def error(self, row: int, column: str, what: str, fix: Text = "") -> UserError:
        """Return a `UserError` whose message gives the file, line and column of a cell."""
        name = self.labels.get(column, column)
        return UserError(f"{self.path}, {self.unit} {self.lines[row]}, column {name}: {what}", fix=fix)

    def has(self, *names: str) -> bool:
        """Return whether all of these columns exist."""
        return all(name in self.columns for name in names)

    def is_null(self, name: str) -> bool:
        """Return whether the table is non-empty and the column is entirely null."""
        return 0 < self.num_rows == self._cells.array(name).null_count

    def require(self, *names: str, otherwise: Text = "") -> None:
        """Raise `UserError` if a column is missing, suggesting a similarly named column to rename.

        A column that is itself required is never suggested.

        Args:
            otherwise: The start of an alternative fix, which names the setting that maps columns.
        """
        for name in names:
            if name not in self.columns:
                present = [*self.columns, *self.unused]
                spare = [column for column in present if find_name(column, names) is None]
                unread = [column for column in spare if column in self.unused]
                # A column that was read may have its own meaning, so its name must be a closer match.
                near = difflib.get_close_matches(name, spare, n=1, cutoff=0.8)
                near = near or difflib.get_close_matches(name, unread, n=1, cutoff=0.5)
                fix = f"rename {near[0]!r}" if near else f"add it (present: {listed(present)})"
                other = (", or ", otherwise, f" to {{{name}: YOUR_COLUMN}}") if otherwise else ""
                raise UserError(f"{self.header_place}: no column {name!r}", fix=(fix, other))

    def first_of(self, *names: str) -> str | None:
        """Return the first of these names that is a column, or None."""
        return next((name for name in names if name in self.columns), None)

    def text(self, name: str) -> Sequence[str]:
        """Return a column as strings, or raise `UserError` if a cell is empty."""
        cells = self._cells[name]
        if "" in cells:
            raise self.error(cells.index(""), name, _EMPTY)
        return cells

    def codes(self, name: str, *, required: bool = False) -> tuple[list[str], Ints]:
        """Return a column's distinct strings in order of appearance, and each row's index into them."""
        encoded = self._cells.strings(name).dictionary_encode()
        texts, codes = _to_list(encoded.dictionary), to_numbers(encoded.indices, np.int32).astype(np.int64)
        if required and "" in texts:
            raise self.error(int(np.argmax(codes == texts.index(""))), name, _EMPTY)
        return texts, codes

    def floats(self, name: str, *, required: bool, minimum: float = 0.0) -> Floats:
        """Return a column as floats, with NaN for empty cells.

        Raises:
            UserError: If a cell is not a finite number, is below `minimum`, or is empty although `required`.
        """
        values, empty = self._numbers(name)
        wrong = ~np.isfinite(values) & ~empty
        try:
            self._raise_if_any(wrong, name, "{!r} is not a finite number; correct it or leave it empty")
        except UserError as error:
            raise BadRecord(error) from None
        if required:
            self._raise_if_any(empty, name, _EMPTY)
        self._raise_if_any(values < minimum, name, f"{{}} is below {minimum:g}; correct it")
        return values

    def ints(self, name: str, *, minimum: int = 0) -> Ints:
        """Return a column as integers. Every cell must be a whole number, such as `12` or `12.0`."""
        if self.decimal_comma:
            grouped = compute().match_substring_regex(self._cells.strings(name), _THOUSANDS)
            what = "{!r} may have a thousands separator; write it with digits only"
            self._raise_if_any(grouped.to_numpy(zero_copy_only=False), name, what)
        values = self.floats(name, required=True, minimum=minimum)
        broken = (values != np.floor(values)) | (values > 2**53)
        self._raise_if_any(broken, name, "{} is not a whole number; round it")
        return values.astype(np.int64)

    def flags(self, name: str) -> Floats:
        """Return a boolean column (1/0 or true/false, in any case) as 1.0 or 0.0, with NaN if empty."""
        texts, codes = self.codes(name)
        values = np.array([_FLAGS.get(text.lower(), -1.0) for text in texts], dtype=np.float64)[codes]
        self._raise_if_any(values == -1.0, name, "{!r} is not a boolean; write 1, 0 or leave it empty")
        return values

    def scores(self, name: str) -> Floats:
        """Return a column of signed numbers or booleans as floats, with NaN for empty cells."""
        try:
            return self.floats(name, required=False, minimum=-np.inf)
        except UserError:
            if all(text.lower() in _FLAGS for text in self.codes(name)[0]):
                return self.flags(name)
            raise

    def has_dates(self, name: str) -> bool:
        """Return whether any of the column's first ten cells starts with a date such as 2024-01-02."""
        cells = to_text(self._cells.array(name)[:10]).to_pylist()
        return any(re.match(r"\s*\d{4}-\d\d-\d\d", cell or "") for cell in cells)

    def elapsed_s(self, name: str) -> Floats:
        """Convert a column of ISO 8601 times, with no empty cells, to seconds since the earliest."""
        array = self._cells.array(name)
        if not pa.types.is_timestamp(array.type) or array.null_count:
            array = self._cells.strings(name)
        for zone in (None, "UTC"):
            try:
                nanoseconds = array.cast(pa.timestamp("ns", zone)).cast(pa.int64()).to_numpy()
            except pa.ArrowInvalid:
                continue
            return (nanoseconds - nanoseconds.min()) / 1e9
        seconds = np.zeros(self.num_rows)
        cells = self.text(name)
        for row, cell in enumerate(cells):
            try:
                seconds[row] = (
                    datetime.fromisoformat(cell) - datetime.fromisoformat(cells[0])
                ).total_seconds()
            except (ValueError, TypeError):
                fix = "write all as 2024-01-02 10:00:00.5, either all with or all without an offset"
                raise self.error(row, name, f"{cell[:60]!r} is not a time like the others; {fix}") from None
        return seconds - seconds.min()

    def lists(self, name: str) -> tuple[Ints, Ints]:
        """Return a column of id lists as (offsets, ids). Row i is `ids[offsets[i]:offsets[i + 1]]`.

        Ids that are not stored as integers are mapped to integer codes, with equal codes for equal ids.
        """
        array = self._cells.array(name)
        is_list = pa.types.is_list(array.type) or pa.types.is_large_list(array.type)
        if is_list and pa.types.is_integer(array.type.value_type) and not (ids := array.flatten()).null_count:
            sizes = compute().list_value_length(array).fill_null(0).to_numpy()
            return np.append(0, np.cumsum(sizes)), ids.to_numpy().astype(np.int64, copy=False)
        index: dict[str, int] = {}
        offsets, codes = [0], list[int]()
        for row, cell in enumerate(self._cells[name]):
            if not re.fullmatch(r"(\[[^\[\]{}]*\])?", cell):
                raise self.error(row, name, f"{cell[:60]!r} is not a list; write it as [1, 2, 3]")
            items = re.findall(r"""[^\s,\[\]"']+""", cell)
            codes += [index.setdefault(item.removesuffix(".0"), len(index)) for item in items]
            offsets.append(len(codes))
        return np.array(offsets, dtype=np.int64), np.array(codes, dtype=np.int64)

    def _raise_if_any(self, wrong: npt.NDArray[np.bool_], name: str, message: str) -> None:
        if wrong.any():
            row = int(np.argmax(wrong))
            raise self.error(row, name, message.format(self._cells.strings(name)[row].as_py()))

    def _numbers(self, name: str) -> tuple[Floats, npt.NDArray[np.bool_]]:
        """Return a column as floats, and a mask of its empty cells."""
        array = self._cells.array(name)
        if pa.types.is_integer(array.type) or pa.types.is_floating(array.type):
            array = array.cast(pa.float64(), safe=False)
            if array.null_count:
                values = array.to_numpy(zero_copy_only=False, writable=True)
            else:
                values = to_numbers(array, np.float64).copy()
            return values, np.isnan(values)
        text = self._cells.strings(name)
        lengths = compute().binary_length(text)
        empty = to_numbers(lengths, np.int32) == 0
        values = np.full(len(text), np.nan)
        try:
            filled = text.filter(lengths.cast(pa.bool_())) if empty.any() else text
            values[~empty] = to_numbers(filled.cast(pa.float64()), np.float64)
        except pa.ArrowInvalid:
            values = self._parse_floats(name)
        return values, empty

    def _parse_floats(self, name: str) -> Floats:
        cells = self._cells[name]
        # Treat commas as decimal separators only if no cell has a point, and at least one comma cannot be a
        # thousands separator.
        comma = (
            self.decimal_comma
            and not any("." in cell for cell in cells)
            and any("," in cell and not re.match(_THOUSANDS, cell) for cell in cells)
        )
        values = np.zeros(len(cells))
        for row, cell in enumerate(cells):
            try:
                values[row] = float((cell.replace(",", ".") if comma else cell) or "nan")
            except ValueError:
                fix = "write it like 1234.5" if re.fullmatch(r"[\d\s.,']+", cell) else "correct it"
                raise self.error(row, name, f"{cell[:60]!r} is not a number; {fix}") from None
        return values
