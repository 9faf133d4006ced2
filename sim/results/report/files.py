"""Writes a report's files into a folder that may also hold the user's own.

A hidden index lists what reports wrote there. Only those files are ever replaced or deleted.
"""

import csv
import io
import json
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from libra.core.errors import UserError
from libra.record.own_files import FIRST_RELEASE_MARK
from libra.record.own_files import REPORT_INDEX as INDEX
from libra.system import atomic

if TYPE_CHECKING:  # pandas is slow to load, and advice writes its files without it
    from libra.record.frames import Frame

PAGE: Final = "report.html"
TIMELINE: Final = "timeline.json"
_FORMULA_STARTS: Final = ("=", "+", "-", "@", "\t", "\r")


def write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Replace the report in `folder` by `files`, which are named by their relative paths.

    Raises UserError, before anything changes, if that would overwrite a file that no report wrote; and OSError.
    """
    present = [name for name in files if os.path.lexists(folder / name)]
    own = _own_files(folder, files)  # read second: a report that is written meanwhile lists its files first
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
        page = folder / PAGE
        if not page.is_file() or FIRST_RELEASE_MARK not in page.read_bytes():
            return set()
        return {name for name in wanted if name in (PAGE, TIMELINE) or name.endswith(".png")}


def _write_index(folder: Path, names: Collection[str]) -> None:
    _write(folder / INDEX, json.dumps({"schema_version": 1, "files": sorted(names)}, indent=1).encode())


def _write(path: Path, content: bytes) -> None:
    """The shards of a sweep may write its report at the same time, so each has its own temporary file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    atomic.write_file(path, content, partial=path.with_name(f".{path.name}.{os.getpid()}.partial"))


def csv_bytes(frame: "Frame") -> bytes:
    """A frame's columns as CSV that spreadsheets open as it is: UTF-8 with a BOM, and no text read as a formula."""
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
