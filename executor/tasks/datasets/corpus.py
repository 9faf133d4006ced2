"""Loading of search corpora, from a dataset with one passage per row or from a prebuilt index.

Rows use Search-R1's layout (`contents`, with the quoted title on the first line and then the text), or a
`text` column with an optional `title`.
"""

import sqlite3
from collections.abc import Iterator
from pathlib import Path

from executor.tasks.datasets.loading import read_rows
from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.tools.search.base import Hit
from executor.tasks.tools.search.fts5 import build_index, open_index
from libra.config.tasks.questions import INDEX_SUFFIX, NUM_CONNECTIONS
from libra.core.errors import UserError


def open_corpus(path: str | Path) -> list[sqlite3.Connection]:
    """Return connections to a search index of the corpus at `path`, or raise `UserError`.

    A `.sqlite` file is opened directly. Any other corpus is indexed in memory.
    """
    if Path(path).suffix == INDEX_SUFFIX:
        return [open_index(path) for _ in range(NUM_CONNECTIONS)]
    return [build_index(read_corpus(path))]


def read_corpus(path: str | Path) -> Iterator[Hit]:
    """Yield the documents of a corpus, raising `UserError` at the first invalid row."""
    for place, row in read_rows(path):
        try:
            if isinstance(row, BadRow):
                raise row
            yield page_of(row)
        except BadRow as error:
            raise UserError(f"{place}: {error}; a corpus needs contents, or text and title") from error


def page_of(row: Row) -> Hit:
    """Convert a corpus row to a document, or raise `BadRow`."""
    url = row.text("id") if row.has("id") else ""
    if not row.has("contents"):
        return Hit(row.text("title", may_be_empty=True) if row.has("title") else "", row.text("text"), url)
    first, _, rest = row.text("contents").partition("\n")
    return Hit(first.strip().strip('"'), rest, url) if rest.strip() else Hit("", first, url)
