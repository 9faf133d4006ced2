"""Rows of data files, one after another: one file or a folder of shards, in any container of `libra.system.tables`.

Guarantees that a file of any size is read in bounded memory, and that a row which cannot be read is handed over as
a `BadRow` with its place, so that the rows after it are still looked at.
"""

from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from executor.tasks.datasets.rows import BadRow, Row
from libra.core.errors import MissingFile, UserError
from libra.system.tables import streams

SUFFIXES: Final = (".jsonl", ".parquet")
"""If a folder has such files, its other files are not read: they are usually metadata or copies."""

_METADATA: Final = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")
_USUAL_COLUMNS: Final = ("prompt", "messages", "question", "problem", "answer", "ground_truth", "solution")
"""They help to find a CSV file's header below its title."""


def read_rows(path: str | Path) -> Iterator[tuple[str, Row | BadRow]]:
    """Each row with its place: `train.jsonl:17`, or `train.parquet row 17`, counted from 1.

    Raises UserError where there is no such file, or nothing of it can be read.
    """
    from libra.system.tables.reader import TableFile  # Arrow is slow to import

    for file in data_files(Path(path)):
        table = TableFile(file, _USUAL_COLUMNS)
        prefix = f"{file}:" if table.unit == "line" else f"{file} {table.unit} "
        for number, value in table.records(decode=False):
            place = f"{prefix}{number}"
            if isinstance(value, streams.Unreadable):
                yield place, BadRow(value.reason)
            elif isinstance(value, dict):
                yield place, Row(value, place, table.container)
            else:
                yield place, BadRow("is not a JSON object")


def data_files(path: Path) -> list[Path]:
    """The file itself, or the data files in a folder or matching a name with `*`, sorted. Raises UserError."""
    if path.is_dir():
        found = _shards(path.iterdir())
        if not found:
            raise UserError(f"{path}: this folder has no {streams.CONTAINERS} file; check the path")
        return found
    if "*" in path.name and not path.exists() and path.parent.is_dir():
        found = _shards(file for file in path.parent.iterdir() if fnmatchcase(file.name, path.name))
        if found:
            return found
    if not path.is_file():
        raise MissingFile(f"no such file; name a data set in {streams.CONTAINERS}", place=path)
    return [path]


def _shards(entries: Iterable[Path]) -> list[Path]:
    files = sorted(file for file in entries if file.is_file() and file.name not in _METADATA)
    preferred = [file for file in files if file.suffix.lower() in SUFFIXES]
    return preferred or [file for file in files if streams.data_suffix(file) in streams.SUFFIXES]
