"""Documents to search in: a data set with one passage a row, or an index that was made of one.

Read are Search-R1's layout (`contents`: the title in quotes on the first line, then the text) and plain columns
(`text` and, where there is one, `title`).
"""

import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from executor.tasks.datasets.files import read_rows
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.tools.search.base import Hit
from executor.tasks.tools.search.fts5 import build_index, open_index
from libra.core.errors import UserError

INDEX_SUFFIX: Final = ".sqlite"
NUM_CONNECTIONS: Final = 4
"""Searches at once in an index on disk."""


def open_corpus(path: str | Path) -> list[sqlite3.Connection]:
    """Connections to an index of the corpus at `path`: to the file itself if it is one, else to an index that is made
    now, in memory. Raises UserError."""
    if Path(path).suffix == INDEX_SUFFIX:
        return [open_index(path) for _ in range(NUM_CONNECTIONS)]
    return [build_index(read_corpus(path))]


def read_corpus(path: str | Path) -> Iterator[Hit]:
    """Its documents. Raises UserError that names the first row that is none."""
    for place, row in read_rows(path):
        try:
            if isinstance(row, BadRow):
                raise row
            yield page_of(row)
        except BadRow as error:
            raise UserError(f"{place}: {error}; a corpus needs contents, or text and title") from error


def page_of(row: Row) -> Hit:
    """One document. Raises BadRow."""
    url = row.text("id") if row.has("id") else ""
    if not row.has("contents"):
        return Hit(row.text("title", may_be_empty=True) if row.has("title") else "", row.text("text"), url)
    first, _, rest = row.text("contents").partition("\n")
    return Hit(first.strip().strip('"'), rest, url) if rest.strip() else Hit("", first, url)
