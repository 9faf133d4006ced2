"""A search engine inside the driver: SQLite's full-text index (FTS5), ranked by BM25.

Guarantees that any text may be asked for, since its words are quoted; that a search ends within its time limit; and
that searches do not hold up the event loop. Of 20,000 passages of 60 words an index takes 0.25 s of CPU, a search
for rare words 0.4 ms, and one for words that every passage has 30 ms. A corpus of millions is indexed once, into a
file: `python -m executor.tasks.datasets index CORPUS FILE.sqlite`.
"""

import asyncio
import re
import sqlite3
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from executor.tasks.tools.queueing import waiting_for_slot
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.search.base import Hit, SearchError, SearchTimeout
from libra.core.errors import UserError

_MAX_WORDS: Final = 32
"""Of a query; the rest would cost time and add little."""
_FUNCTION_WORDS: Final = re.compile(
    "an?|and|are|at|by|did|do|does|for|from|had|has|have|how|in|is|it|of|on|or|that|the|there|this|to|was|were|what|"
    "when|where|which|who|whose|with"
)
"""Searched for only where a query has no others: nearly every passage has them, so they cost much and tell little."""
_WATCH_EVERY: Final = 10_000
"""Of SQLite's instructions between two looks at the time; a passage that is ranked takes about ten."""
_BATCH_ROWS: Final = 10_000
_TITLE_WEIGHT: Final = 2.0
"""A word in the title counts as this many in the text."""
_QUERY: Final = (
    f"SELECT title, text, url FROM pages WHERE pages MATCH ? ORDER BY bm25(pages, {_TITLE_WEIGHT}) LIMIT ?"
)


class _Index(sqlite3.Connection):
    """A connection that lives as long as its tool. From Python 3.13 on, one that is dropped while open warns."""

    def __del__(self) -> None:
        with suppress(sqlite3.Error):  # It may never have opened.
            self.close()


def build_index(pages: Iterable[Hit], path: str | Path = ":memory:") -> sqlite3.Connection:
    """An index of `pages`. Raises UserError for a file that cannot be written."""
    try:
        connection = sqlite3.connect(path, check_same_thread=False, factory=_Index)
        connection.execute(
            "CREATE VIRTUAL TABLE pages USING fts5(title, text, url UNINDEXED, tokenize='porter unicode61')"
        )
        batch: list[tuple[str, str, str]] = []
        for page in pages:
            batch.append((page.title, page.text, page.url))
            if len(batch) == _BATCH_ROWS:
                connection.executemany("INSERT INTO pages VALUES (?, ?, ?)", batch)
                batch.clear()
        connection.executemany("INSERT INTO pages VALUES (?, ?, ?)", batch)
        connection.commit()
    except sqlite3.Error as error:
        raise UserError(f"{path}: no index can be made there ({error})") from error
    return connection


def open_index(path: str | Path) -> sqlite3.Connection:
    """An index that `build_index` has written, for reading. Raises UserError."""
    if not Path(path).is_file():
        raise UserError(
            f"{path}: no such index; make it with `python -m executor.tasks.datasets index CORPUS {path}`"
        )
    address = f"{Path(path).resolve().as_uri()}?mode=ro"
    return sqlite3.connect(address, uri=True, check_same_thread=False, factory=_Index)


class Fts5Search:
    """See the module. connections: to the index; each serves one search at a time. name: of the corpus."""

    def __init__(
        self, connections: Sequence[sqlite3.Connection], name: str, *, time_limit_s: float = 30.0
    ) -> None:
        self._idle: asyncio.Queue[sqlite3.Connection] = asyncio.Queue()
        for connection in connections:
            self._idle.put_nowait(connection)
        self._name = name
        self._time_limit_s = time_limit_s

    async def search(self, query: str, num_hits: int) -> list[Hit]:
        """See `SearchBackend`. Pages with any of the words, those with more and rarer ones first."""
        words = list(dict.fromkeys(re.findall(r"\w+", query.lower())))
        if not words:
            raise SearchError("the query has no word")
        words = [word for word in words if not _FUNCTION_WORDS.fullmatch(word)] or words
        match = " OR ".join(f'"{word}"' for word in words[:_MAX_WORDS])
        with waiting_for_slot():
            connection = await self._idle.get()
        asked = asyncio.ensure_future(
            asyncio.to_thread(_ask, connection, match, num_hits, self._time_limit_s)
        )
        asked.add_done_callback(lambda done: self._free(connection, done))
        return await asyncio.shield(asked)

    async def check(self) -> str:
        """See `SearchBackend`."""
        connection = await self._idle.get()
        try:
            (num_pages,) = connection.execute("SELECT count(*) FROM pages").fetchone()
        except sqlite3.Error as error:
            raise UserError(f"{self._name}: is not a search index ({error})") from error
        finally:
            self._idle.put_nowait(connection)
        if not num_pages:
            raise UserError(f"{self._name}: the corpus has no document; add documents or check the path")
        return f"{self._name}: {num_pages:,} documents, searched by SQLite FTS5"

    async def close(self) -> None:
        """See `SearchBackend`. The index stays: it is no process, and the episodes need it."""

    def _free(self, connection: sqlite3.Connection, done: "asyncio.Future[list[Hit]]") -> None:
        """Also where nobody waits for the hits any more."""
        self._idle.put_nowait(connection)
        if not done.cancelled():
            done.exception()


def _ask(connection: sqlite3.Connection, match: str, num_hits: int, limit_s: float) -> list[Hit]:
    """Runs in a thread, which nobody can end: it watches the time itself."""
    end_s = time.monotonic() + limit_s
    connection.set_progress_handler(lambda: time.monotonic() > end_s, _WATCH_EVERY)
    try:
        return [Hit(*row) for row in connection.execute(_QUERY, (match, num_hits))]
    except sqlite3.Error as error:
        if time.monotonic() > end_s:
            raise SearchTimeout(f"no answer within {limit_s:g} s") from error
        raise EnvironmentFailed(f"the search index answers {error}") from error
