"""One row of a data set, with a checked look at its columns.

Guarantees that what a getter returns can be shown to a model: text is not empty unless that is allowed, and can be
written as UTF-8. What is wrong is a `BadRow` that names the column; the reader adds file and row.
"""

import ast
import json
import re
import warnings
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from libra.system.tables.names import find_name

_MAX_COLUMNS_SHOWN: Final = 12
_MISSING: Final = object()
_NESTED: Final = re.compile(r"""\s*(?:\[\s*)?\{\s*["']|\s*\[\s*["']""")
_BETWEEN_TEXTS: Final = re.compile(r"""('(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+")(\s+(?=['"]))?""")


class BadRow(ValueError):
    """A row that cannot be used, and why, in a few words that go on after its place."""


class LeftOut(Exception):
    """A row that is well-formed and not wanted, such as one that is too long: why, in one or two words."""


class Row:
    """The columns of one row. A path goes into nested columns, also JSON texts: `reward_model.ground_truth`.

    place: its file and line. container: as `TableFile` names it. JSON in a CSV cell is decoded, except by `text`.
    """

    __slots__ = ("_cells", "_values", "container", "place")

    def __init__(self, values: dict[str, Any], place: str = "", container: str = "") -> None:
        self._cells = self._values = values
        if container == "delimited":
            self._values = {name: _cell(text) for name, text in values.items()}
        self.place = place
        self.container = container

    @property
    def values(self) -> dict[str, Any]:
        """All columns, unchecked."""
        return self._values

    def has(self, path: str) -> bool:
        """Whether there is such a column and it is not null here."""
        return (found := self._find(path)) is not None and found is not _MISSING

    def value(self, path: str) -> Any:
        """What the column holds, as it is. Raises BadRow where there is none."""
        if (found := self._find(path)) is _MISSING:
            raise BadRow(f"has no column {path} (it has {_listed(self._values)})")
        return found

    def _find(self, path: str) -> Any:
        found: Any = self._values
        if (key := _key(path, found)) is not None:  # also a flattened column, whose name has dots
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
        """Text, or a number as text. Raises BadRow for anything else, and for blanks only."""
        key = _key(path, self._cells)
        return _text(self.value(path) if key is None else self._cells[key], path, may_be_empty)

    def nested(self, path: str) -> Any:
        """The column's list or object, also if it is stored as JSON or Python text. Raises BadRow without the column.

        Parquet gives every object the keys of all others, as nulls; these are removed.
        """
        value = self.value(path)
        return (
            _without_nulls(value)
            if self.container == "parquet" and not isinstance(value, str)
            else _nested(value)
        )

    def texts(self, path: str) -> tuple[str, ...]:
        """A list of texts, at least one; a single text counts as a list of one. Raises BadRow."""
        value = _nested(self.value(path))
        if not isinstance(value, list | tuple):
            return (self.text(path),)
        if not value:
            raise BadRow(f"{path} is an empty list")
        return tuple(_text(item, path, False) for item in value)

    def decoded(self, path: str) -> Any:
        """What a column holds that may be JSON in a text, as many data sets keep nested values. Raises BadRow."""
        value = self.value(path)
        if not isinstance(value, str):
            return value
        try:
            return json.loads(value)
        except (ValueError, RecursionError) as error:
            raise BadRow(f"{path} is not JSON ({error})") from error


def _key(name: str, values: Mapping[str, Any]) -> str | None:
    return name if name in values else _spelling(name, tuple(values))


@lru_cache(maxsize=1024)
def _spelling(name: str, names: tuple[Any, ...]) -> str | None:
    """Cached, because every row is asked for the same columns that it does not have."""
    return find_name(name, [each for each in names if isinstance(each, str)])


def _cell(text: str | None) -> Any:
    if text and _NESTED.match(text):
        with suppress(ValueError, RecursionError):
            return json.loads(text)
    return text


def _nested(value: Any) -> Any:
    """Decode a list or object that is stored as text: JSON, or Python's own form, which pandas writes."""
    if not isinstance(value, str):
        return value
    if value.startswith(('"[', '"{')):  # It was encoded twice.
        with suppress(ValueError):
            inner = _nested(json.loads(value))
            return value if isinstance(inner, str) else inner
    if not _NESTED.match(value):
        return value
    with suppress(ValueError, RecursionError):
        return json.loads(value, strict=False)
    with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError), warnings.catch_warnings():
        warnings.simplefilter("error")  # An unknown escape means that Python did not write it.
        # NumPy writes no commas between items.
        source = _BETWEEN_TEXTS.sub(lambda match: f"{match[1]}," if match[2] else match[1], value.strip())
        found = ast.literal_eval(re.sub(r"(?<=\})\n (?=\{)", ",", source))
        return found if isinstance(found, list | dict) else value
    return value


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_nulls(each) for key, each in value.items() if each is not None}
    return [_without_nulls(each) for each in value] if isinstance(value, list) else value


def _text(value: Any, path: str, may_be_empty: bool) -> str:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return str(value)
    if not isinstance(value, str):
        raise BadRow(f"{path} is {'null' if value is None else type(value).__name__}, not text")
    if not may_be_empty and not value.strip():
        raise BadRow(f"{path} is empty")
    try:
        value.encode()
    except UnicodeEncodeError as error:  # half a surrogate pair, which JSON can spell
        raise BadRow(f"{path} cannot be written as UTF-8 (character {error.start})") from error
    return value


def _listed(values: Mapping[str, Any]) -> str:
    names = [str(name) for name in values]
    more = f" and {len(names) - _MAX_COLUMNS_SHOWN} more" if len(names) > _MAX_COLUMNS_SHOWN else ""
    return ", ".join(names[:_MAX_COLUMNS_SHOWN]) + more if names else "none"
