"""Writes a report's files into a directory that may also contain user files.

A hidden index lists the files that reports wrote. Only those are ever replaced or deleted, and a file that the user
edited is first renamed, for example to `report.1.html`.
"""

import json
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, cast

from libra.core.errors import UserError
from libra.migrations.record import unindexed_report
from libra.record.directory import REPORT_INDEX as INDEX
from libra.record.directory import report_hashes
from libra.record.manifest import file_sha256
from libra.system import atomic
from libra.system.outputs import keep_numbered, write_own_file

PAGE: Final = "report.html"
TIMELINE: Final = "timeline.json"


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
    earlier = report_hashes(folder) if own else set[str]()
    hashes = {sha256(content).hexdigest() for content in files.values()}

    def is_unedited(path: Path) -> bool:
        return file_sha256(path) in earlier or file_sha256(path) in report_hashes(folder)

    folder.mkdir(parents=True, exist_ok=True)
    _write_index(folder, {*own, *files}, earlier | hashes)
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        write_own_file(folder / name, content, is_unedited)
    for path in (folder / name for name in own.difference(files)):
        if path.is_file() and not is_unedited(path):
            keep_numbered(path)
        path.unlink(missing_ok=True)
    _write_index(folder, files, hashes)


def read_from_report(folder: Path, name: str) -> bytes | None:
    """Return the content of the report file `name`, or None if any file of the report is missing or edited."""
    own = _own_files(folder, ())
    with suppress(OSError):
        if name in own and {file_sha256(folder / each) for each in own} <= report_hashes(folder):
            return (folder / name).read_bytes()
    return None


def _own_files(folder: Path, wanted: Collection[str]) -> set[str]:
    try:
        listed: Any = json.loads((folder / INDEX).read_bytes())["files"]
        names = {str(name) for name in cast(list[Any], listed)}
        return {name for name in names if not Path(name).is_absolute() and ".." not in Path(name).parts}
    except (FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError):
        if not unindexed_report(folder):
            return set()
        return {name for name in wanted if name in (PAGE, TIMELINE) or name.endswith(".png")}


def _write_index(folder: Path, names: Collection[str], hashes: Collection[str]) -> None:
    content = json.dumps({"schema_version": 1, "files": sorted(names), "sha256": sorted(hashes)}, indent=1)
    # Each process has its own temporary file, because a sweep's shards may write at once.
    atomic.write_file(folder / INDEX, content, partial=folder / f".{INDEX}.{os.getpid()}.partial")
