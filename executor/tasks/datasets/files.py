"""Streaming of rows from a data file or a folder of shards, in any format of `libra.system.tables`.

Files of any size are read in bounded memory. An unreadable row is yielded as a `BadRow` with its location, so
that later rows are still read.
"""

from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Final

from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.tools.private import DATA, hide
from libra.core.errors import MissingFile, UserError
from libra.system.tables import streams

if TYPE_CHECKING:
    from libra.system.tables.reader import TableFile

_METADATA: Final = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")
_USUAL_COLUMNS: Final = ("prompt", "messages", "question", "problem", "answer", "ground_truth", "solution")
"""Common column names, used to find a CSV header that follows a title line."""


def read_rows(path: str | Path) -> Iterator[tuple[str, Row | BadRow]]:
    """Yield each row with its 1-based location, such as `train.jsonl:17` or `train.parquet row 17`.

    Raises:
        UserError: If the file is missing or entirely unreadable.
    """
    for file in data_files(Path(path)):
        hide(DATA, [file])
        table = open_table(file)
        prefix = f"{file}:" if table.unit == "line" else f"{file} {table.unit} "
        for number, value in table.records(decode=False):
            place = f"{prefix}{number}"
            if isinstance(value, streams.Unreadable):
                yield place, BadRow(value.reason)
            elif isinstance(value, dict):
                yield place, Row(value, place, table.container)
            else:
                yield place, BadRow("is not a JSON object")


def open_table(file: Path) -> "TableFile":
    """Open one data file, or raise `UserError`."""
    from libra.system.tables.reader import TableFile  # Arrow is slow to import.

    return TableFile(file, _USUAL_COLUMNS)


def data_files(path: Path) -> list[Path]:
    """Resolve a file, folder or `*` pattern to a sorted list of data files, or raise `UserError`."""
    if path.is_dir():
        found = tables_among(path.iterdir())
        if not found:
            raise UserError(f"{path}: this folder has no {streams.CONTAINERS} file; check the path")
        return found
    if "*" in path.name and not path.exists() and path.parent.is_dir():
        found = tables_among(file for file in path.parent.iterdir() if fnmatchcase(file.name, path.name))
        if found:
            return found
    if not path.is_file():
        raise MissingFile(f"no such file; name a data set in {streams.CONTAINERS}", place=path)
    return [path]


def tables_among(entries: Iterable[Path]) -> list[Path]:
    """Return the entries that are tables, sorted, including those in formats that will be refused."""
    return sorted(file for file in entries if streams.is_table(file) and file.name not in _METADATA)
