"""Detects a data set that lies in a folder twice, in different formats."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from executor.tasks.datasets.files import open_table
from libra.core.errors import UserError
from libra.system.tables.names import items_of
from libra.system.tables.streams import data_suffix

_INDEX_COLUMNS: Final = ("Unnamed: 0", "__index_level_0__")
"""The columns that pandas adds when it saves a table."""


def refuse_copies(files: Sequence[Path]) -> None:
    """Raise `UserError` if most rows of one file are also in files of another format."""
    formats = {file: data_suffix(file) + ".gz" * (file.suffix.lower() == ".gz") for file in files}
    if len(set(formats.values())) < 2:
        return
    first_in: dict[int, Path] = {}
    for file in sorted(files, key=lambda file: -file.stat().st_size):
        rows = [hash(frozenset(_texts(row))) for _, row in open_table(file).records()]
        sources = Counter(first_in.setdefault(row, file) for row in rows)
        copied = Counter(
            {other: count for other, count in sources.items() if formats[other] != formats[file]}
        )
        if 2 * copied.total() > len(rows):
            other = copied.most_common(1)[0][0]
            raise UserError(
                f"{copied.total():,} of its {len(rows):,} rows are also in {other.name} or its shards",
                place=file,
                fix=f"remove one of the two, or name only one format, as in {file.parent / f'*{formats[other]}'}",
            )


def _texts(value: Any) -> Iterator[str]:
    """Yield a row's values as text, in a form that every format gives alike."""
    if isinstance(value, dict):
        value = [each for key, each in dict[str, Any](value).items() if key not in _INDEX_COLUMNS]
    if isinstance(value, list):
        for each in items_of(value):
            yield from _texts(each)
    elif value is not None and (text := str(value).strip()):
        yield text.removesuffix(".0").lower()
