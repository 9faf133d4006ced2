"""Row-by-row writing of a user's dataset as JSON Lines. Streaming datasets are read only as far as needed."""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, cast

import pandas as pd

from executor.api.trl_objects import plain
from libra.core.errors import UserError

_MIN_STREAM_ROWS: Final = 10_000
"""The minimum number of rows to read from a stream, to allow for shuffling and for extending a short run."""
_MAX_STREAM_ROWS: Final = 100_000
"""The row count beyond which a stream that must be read completely is considered endless."""
_NUM_COMPARED: Final = 100
_FRAME_ROWS: Final = 1000


@dataclass
class WrittenRows:
    """The result of writing a dataset as JSON Lines.

    Attributes:
        is_cut: Whether a streaming dataset was cut off at the row limit.
        converted: The columns whose values change in a JSON round trip.
    """

    count: int = 0
    is_cut: bool = False
    converted: list[str] = field(default_factory=list[str])


def stream_limit(num_prompts: int | None, num_stored: int) -> int:
    """Return the maximum number of rows to read from a streaming dataset.

    Args:
        num_prompts: The number of prompts to train on, or None if all rows are needed.
        num_stored: The number of rows saved when the run first started, or 0 for a new run. A resumed run
            needs the same rows, because checkpoints identify prompts by position.
    """
    if num_prompts is None:
        return max(_MAX_STREAM_ROWS, num_stored)
    if num_stored >= _MIN_STREAM_ROWS:
        return num_stored
    return max(_MIN_STREAM_ROWS, 2 * num_prompts)  # Allow for skipped or dropped prompts.


def count_rows(path: Path) -> int:
    """Return the number of rows in a JSON Lines file, or 0 if it does not exist."""
    if not path.is_file():
        return 0
    with path.open("rb") as file:
        return sum(1 for _ in file)


def write_rows(argument: str, data: Any, path: Path, limit: int) -> WrittenRows:
    """Write `data` as JSON Lines, up to `limit` rows if it has no length. Bad data raises UserError."""
    if callable(data) and not isinstance(data, Iterable):
        raise UserError(
            f"{argument}: is a function; give rows here, and a reward as reward= or reward_funcs="
        )
    has_length = _has_length(data)
    is_indexed = has_length and hasattr(data, "__getitem__")
    if isinstance(data, Mapping | bytes) or not (isinstance(data, Iterable) or is_indexed):
        raise UserError(
            f"{argument}: is a {type(data).__name__}; give a path, rows, or one split such as data['train']"
        )
    written = WrittenRows()
    with path.open("w", encoding="ascii") as file:
        for row in _rows_of(argument, data):
            if written.count == limit and not has_length:
                written.is_cut = True
                break
            line = _line_of(row, f"{argument}[{written.count}]")
            if written.count < _NUM_COMPARED and not written.converted and isinstance(row, Mapping):
                stored = json.loads(line)
                written.converted = [str(key) for key in row if repr(row[key]) != repr(stored.get(key))]
            file.write(f"{line}\n")
            written.count += 1
    if not written.count:
        raise UserError(f"{argument}: has no rows; give some, or a new generator if this one is used up")
    return written


def _has_length(data: Any) -> bool:
    """Return whether `len(data)` works. Loaders and progress bars around a stream have a `__len__` that raises."""
    try:
        len(data)
    except (TypeError, NotImplementedError):
        return False
    return True


def _rows_of(argument: str, data: Any) -> Iterator[Any]:
    try:
        if isinstance(data, pd.DataFrame):
            for start in range(0, len(data), _FRAME_ROWS):
                part = data.iloc[start : start + _FRAME_ROWS]
                yield from part.astype(object).where(part.notna(), None).to_dict("records")
        elif isinstance(data, Iterable):
            yield from data
        else:  # A map-style torch dataset has only `__len__` and `__getitem__`.
            yield from (data[number] for number in range(len(data)))
    except Exception as error:
        raise UserError(
            f"{argument}: reading it raised {error!r:.200}; fix that, so that a for loop can read it"
        ) from error


def _line_of(row: Any, place: str) -> str:
    try:
        return json.dumps({"prompt": row} if isinstance(row, str) else row, default=storable)
    except (TypeError, ValueError) as error:
        columns = cast(Mapping[str, Any], row).items() if isinstance(row, Mapping) else ()
        column = next((f"the column {key}" for key, each in columns if not _is_storable(each)), "it")
        raise UserError(f"{place}: {error}; convert {column}, or leave it out") from None


def _is_storable(value: Any) -> bool:
    try:
        json.dumps(value, default=storable)
    except (TypeError, ValueError):
        return False
    return True


def storable(value: Any) -> Any:
    """Make an array, path, date, set, enum or mapping JSON-serializable, or raise TypeError."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, set | frozenset):
        return sorted(value)
    if hasattr(value, "isoformat"):
        return value.isoformat()
    if (converted := plain(value)) is not value:
        return converted
    raise TypeError(f"a {type(value).__name__} cannot be stored as JSON")
