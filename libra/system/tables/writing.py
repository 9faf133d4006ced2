# pyright: standard
"""Writes CSV files, and saves a user's DataFrame to a file that a config can name."""

import csv
import hashlib
import io
import os
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.system import atomic

_FORMULA_STARTS: Final = ("=", "+", "-", "@", "\t", "\r")

FOLDER: Final = Path("runs", "tables")


def csv_bytes(header: Iterable[object], rows: Iterable[Iterable[object]]) -> bytes:
    """Encode a table as CSV that a spreadsheet opens without running formulas or garbling characters.

    A cell that looks like a formula gets a leading apostrophe. A file with non-ASCII text gets a byte order mark.
    """
    out = io.StringIO()
    csv.writer(out).writerows(map(_cell, row) for row in chain([header], rows))
    text = out.getvalue()
    return text.encode("ascii" if text.isascii() else "utf-8-sig", "replace")


def frame_csv_bytes(frame: Any) -> bytes:
    """Encode a DataFrame as spreadsheet-safe CSV, without its index."""
    return csv_bytes(frame.columns, frame.itertuples(index=False, name=None))


def _cell(value: object) -> object:
    if not isinstance(value, str):
        return value if value == value else ""
    is_number = value[1:].replace(".", "", 1).isdecimal() and value[0] in "+-"
    return f"'{value}" if value.lstrip(" ").startswith(_FORMULA_STARTS) and not is_number else value


def is_frame(value: Any) -> bool:
    """Return whether `value` is a pandas DataFrame or has a `to_pandas` method."""
    is_pandas = hasattr(value, "reset_index") and hasattr(value, "columns")
    return not isinstance(value, type) and (is_pandas or hasattr(value, "to_pandas"))


def stored_frame(frame: Any) -> Path:
    """Save a DataFrame to a file named after its content hash, and return the path.

    Raises:
        UserError: If the frame is empty, has duplicate columns or cannot be written.
    """
    frame = frame if hasattr(frame, "reset_index") else frame.to_pandas()
    index = [name for name in frame.index.names if name is not None and name not in frame.columns]
    frame = (frame.reset_index(level=index) if index else frame).rename(columns=str)
    if frame.empty:
        raise UserError("the DataFrame is empty", fix="give it a row for each rollout")
    if frame.columns.has_duplicates:
        name = frame.columns[frame.columns.duplicated()][0]
        raise UserError(f"the DataFrame has two columns named {name}", fix="rename one")
    content, suffix = _encoded(frame)
    path = (FOLDER / f"{hashlib.sha256(content).hexdigest()[:16]}{suffix}").absolute()
    try:
        if not (path.is_file() and path.read_bytes() == content):
            path.parent.mkdir(parents=True, exist_ok=True)
            atomic.write_file(path, content, partial=path.with_name(f".{os.getpid()}.part"))
    except OSError as error:
        raise UserError(
            f"the DataFrame cannot be stored here ({error.strerror})",
            place=path.parent,
            fix="save it yourself, and give that path",
        ) from error
    return path


def _encoded(frame: Any) -> tuple[bytes, str]:
    """Serialize a DataFrame, and return the bytes and the file suffix.

    Flat columns use Parquet, which is fast to read. Nested ones use JSON Lines, which preserves the varying
    keys of chat messages.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    with suppress(pa.ArrowException, OverflowError, UnicodeError):
        table = pa.Table.from_pandas(frame, preserve_index=False).replace_schema_metadata()
        if not any(pa.types.is_nested(each) for each in table.schema.types):
            sink = pa.BufferOutputStream()
            pq.write_table(table, sink)
            return sink.getvalue().to_pybytes(), ".parquet"
    text = frame.to_json(
        orient="records", lines=True, double_precision=15, date_format="iso", default_handler=str
    )
    return text.encode(), ".jsonl"
