"""A dataset row with validating column accessors.

Returned text is safe to show to a model: it is encodable as UTF-8, and non-empty unless empty text is
allowed. Invalid values raise a `BadRow` that identifies the column, and the caller adds the file and row.
"""

import ast
import json
import re
import warnings
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from libra.system.tables.json_type import is_json, type_inside
from libra.system.tables.names import find_name

_MAX_COLUMNS_SHOWN: Final = 12
_MISSING: Final = object()
_NESTED: Final = re.compile(r"""\s*(?:\[\s*)?\{\s*["']|\s*\[\s*["']""")
_BETWEEN_TEXTS: Final = re.compile(r"""('(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+")(\s+(?=['"]))?""")


class BadRow(ValueError):
    """The error for an unusable dataset row. Its short message is printed after the row's location."""


class LeftOut(Exception):
    """A signal to skip a valid row, with a reason of one or two words such as "too long"."""


class Row:
    """One dataset row, whose columns are accessed by name or by dotted path.

    A path such as `reward_model.ground_truth` descends into nested columns, including JSON strings. JSON in
    CSV cells is decoded, but the `text` method returns such cells as written.

    Attributes:
        values: All column values, without validation.
        place: The row's file and line.
        container: The file format, such as "parquet", or "delimited" for CSV.

    Args:
        arrow_type: The type of a Parquet file's rows.
    """

    __slots__ = ("_arrow_type", "_cells", "container", "place", "values")

    def __init__(
        self, values: dict[str, Any], place: str = "", container: str = "", arrow_type: Any = None
    ) -> None:
        self._arrow_type = arrow_type
        self._cells = self.values = values
        if container == "delimited":
            self.values = {name: _cell(text) for name, text in values.items()}
        self.place = place
        self.container = container

    def has(self, path: str) -> bool:
        """Return whether the column exists and is not null in this row."""
        return (found := self._find(path)) is not None and found is not _MISSING

    def value(self, path: str) -> Any:
        """Return a column's raw value, or raise `BadRow` if the column is missing."""
        if (found := self._find(path)) is _MISSING:
            raise BadRow(f"has no column {path} (it has {_format_column_names(self.values)})")
        return found

    def _find(self, path: str) -> Any:
        found: Any = self.values
        # Also matches a flattened column whose name contains dots.
        if (key := _key(path, found)) is not None:
            return found[key]
        if "." not in path:
            return _MISSING
        for name in path.split("."):
            found = _nested(found)
            if not isinstance(found, dict) or (key := _key(name, found)) is None:
                return _MISSING
            found = found[key]
        return found

    def text(self, path: str, *, may_be_empty: bool = False) -> str:
        """Return a string or number column as text, raising `BadRow` for other types or disallowed blank text."""
        key = _key(path, self._cells)
        return _text(self.value(path) if key is None else self._cells[key], path, may_be_empty)

    def nested(self, path: str) -> Any:
        """Return a column's value, decoding a list or dict that is stored as JSON or as a Python literal.

        Null entries in Parquet dicts are removed, because Parquet gives every dict the keys of all rows. Values
        of the JSON type keep theirs.

        Raises:
            BadRow: If the column is missing.
        """
        value = self.value(path)
        return (
            _without_nulls(value, self._type_at(path))
            if self.container == "parquet" and not isinstance(value, str)
            else _nested(value)
        )

    def _type_at(self, path: str) -> Any:
        kind = self._arrow_type
        for name in path.split(".") if _key(path, self.values) is None else [path]:
            kind = type_inside(kind, find_name(name, getattr(kind, "names", ())) or name)
        return kind

    def texts(self, path: str) -> tuple[str, ...]:
        """Return a string or list column as a non-empty tuple of strings, or raise `BadRow`."""
        value = _nested(self.value(path))
        if not isinstance(value, list | tuple):
            return (self.text(path),)
        if not value:
            raise BadRow(f"{path} is an empty list")
        return tuple(_text(item, path, False) for item in value)

    def decoded(self, path: str) -> Any:
        """Return a column's value, parsing a string as JSON, or raise `BadRow`.

        Many datasets store nested values as JSON strings.
        """
        value = self.value(path)
        if not isinstance(value, str):
            return value
        try:
            return json.loads(value)
        except (ValueError, RecursionError) as error:
            raise BadRow(f"{path} is not JSON ({error})") from error


def _key(name: str, values: Mapping[str, Any]) -> str | None:
    return name if name in values else _match_column_name(name, tuple(values))


@lru_cache(maxsize=1024)
def _match_column_name(name: str, names: tuple[Any, ...]) -> str | None:
    """Return the entry of `names` equal to `name` apart from case, spaces, `-` and `_`, or None.

    The result is cached, because every row is queried for the same missing columns.
    """
    return find_name(name, [each for each in names if isinstance(each, str)])


def _cell(text: str | None) -> Any:
    if text and _NESTED.match(text):
        with suppress(ValueError, RecursionError):
            return json.loads(text)
    return text


def _nested(value: Any) -> Any:
    """Decode a list or dict stored as JSON or as a Python literal, which pandas writes."""
    if not isinstance(value, str):
        return value
    if value.startswith(('"[', '"{')):  # The value was JSON-encoded twice.
        with suppress(ValueError):
            inner = _nested(json.loads(value))
            return value if isinstance(inner, str) else inner
    if not _NESTED.match(value):
        return value
    with suppress(ValueError, RecursionError):
        return json.loads(value, strict=False)
    with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError), warnings.catch_warnings():
        warnings.simplefilter("error")  # An unknown escape means that this is not a Python repr.
        # NumPy writes no commas between items.
        source = _BETWEEN_TEXTS.sub(lambda match: f"{match[1]}," if match[2] else match[1], value.strip())
        found = ast.literal_eval(re.sub(r"(?<=\})\n (?=\{)", ",", source))
        return found if isinstance(found, list | dict) else value
    return value


def _without_nulls(value: Any, kind: Any) -> Any:
    if is_json(kind):
        return value
    if isinstance(value, dict):
        kept = (key for key in value if value[key] is not None)
        return {key: _without_nulls(value[key], type_inside(kind, key)) for key in kept}
    return [_without_nulls(each, type_inside(kind)) for each in value] if isinstance(value, list) else value


def _text(value: Any, path: str, may_be_empty: bool) -> str:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value)
    if not isinstance(value, str):
        raise BadRow(f"{path} is {'null' if value is None else type(value).__name__}, not text")
    if not may_be_empty and not value.strip():
        raise BadRow(f"{path} is empty")
    try:
        value.encode()
    except UnicodeEncodeError as error:  # A lone surrogate, which JSON allows.
        raise BadRow(f"{path} cannot be written as UTF-8 (character {error.start})") from error
    return value


def _format_column_names(values: Mapping[str, Any]) -> str:
    names = [str(name) for name in values]
    more = f" and {len(names) - _MAX_COLUMNS_SHOWN} more" if len(names) > _MAX_COLUMNS_SHOWN else ""
    return ", ".join(names[:_MAX_COLUMNS_SHOWN]) + more if names else "none"
