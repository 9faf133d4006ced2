"""Writes a report's files into a directory that may also contain user files.

A hidden index lists the files that reports wrote. Only those are ever replaced or deleted.
"""

import csv
import io
import json
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from libra.core.errors import UserError
from libra.migrations.record import unindexed_report
from libra.record.own_files import REPORT_INDEX as INDEX
from libra.system import atomic

if TYPE_CHECKING:  # pandas is slow to load, and `sim.advice` writes its files without it.
    from libra.record.frames import Frame

PAGE: Final = "report.html"
TIMELINE: Final = "timeline.json"
_FORMULA_STARTS: Final = ("=", "+", "-", "@", "\t", "\r")


def write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Replace the report in `folder` with `files`, which are keyed by relative path.

    Raises:
        UserError: Before changing anything, if a file that no report wrote would be overwritten.
        OSError: If writing fails.
    """
    present = [name for name in files if os.path.lexists(folder / name)]
    # Read the index second, because a concurrent report lists its files before writing them.
    own = _own_files(folder, files)
    if foreign := [name for name in present if name not in own]:
        raise UserError(
            f"{folder / foreign[0]}: was not written by Libra, and the report has a file of that name; move it, "
            "or give another --out"
        )
    _write_index(folder, {*own, *files})
    for name, content in files.items():
        _write(folder / name, content)
    for name in own.difference(files):
        (folder / name).unlink(missing_ok=True)
    _write_index(folder, files)


def _own_files(folder: Path, wanted: Collection[str]) -> set[str]:
    try:
        listed: Any = json.loads((folder / INDEX).read_bytes())["files"]
        names = {str(name) for name in cast(list[Any], listed)}
        return {name for name in names if not Path(name).is_absolute() and ".." not in Path(name).parts}
    except (FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError):
        if not unindexed_report(folder):
            return set()
        return {name for name in wanted if name in (PAGE, TIMELINE) or name.endswith(".png")}


def _write_index(folder: Path, names: Collection[str]) -> None:
    _write(folder / INDEX, json.dumps({"schema_version": 1, "files": sorted(names)}, indent=1).encode())


def _write(path: Path, content: bytes) -> None:
    """Write a file atomically via a per-process temporary file, as sweep shards may write concurrently."""
    path.parent.mkdir(parents=True, exist_ok=True)
    atomic.write_file(path, content, partial=path.with_name(f".{path.name}.{os.getpid()}.partial"))


def csv_bytes(frame: "Frame") -> bytes:
    """Encode a DataFrame as CSV for spreadsheets: UTF-8 with a BOM, and formula-like text escaped."""
    out = io.StringIO()
    writer = csv.writer(out)
    for row in (frame.columns, *frame.itertuples(index=False, name=None)):
        writer.writerow(map(_csv_cell, row))
    return out.getvalue().encode("utf-8-sig")


def _csv_cell(value: Any) -> Any:
    if not isinstance(value, str):
        return value if value == value else ""
    is_number = value[1:].replace(".", "", 1).isdecimal() and value[0] in "+-"
    return f"'{value}" if value.lstrip(" ").startswith(_FORMULA_STARTS) and not is_number else value
