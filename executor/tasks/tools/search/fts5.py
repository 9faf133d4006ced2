"""An in-process search backend that uses SQLite's full-text index (FTS5) with BM25 ranking.

For 20,000 passages of 60 words, indexing takes 0.25 s of CPU. A search takes 0.4 ms for rare words, and 30 ms
for words in every passage. Index a corpus of millions once, into a file: `python -m executor.tasks.datasets
index CORPUS FILE.sqlite`.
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
"""The maximum number of query words used. More would cost time and add little."""
_STOP_WORDS: Final = re.compile(
    "an?|and|are|at|by|did|do|does|for|from|had|has|have|how|in|is|it|of|on|or|that|the|there|this|to|was|were|what|"
    "when|where|which|who|whose|with"
)
"""Stop words, dropped unless the query has no others. Nearly all passages match them, which is slow and
uninformative.
"""
_DEADLINE_CHECK_INSTRUCTIONS: Final = 10_000
"""The number of SQLite instructions between deadline checks. Ranking one passage takes about ten."""
_TITLE_WEIGHT: Final = 2.0
"""The BM25 weight of a match in the title, relative to one in the text."""
_QUERY: Final = (
    f"SELECT title, text, url FROM pages WHERE pages MATCH ? ORDER BY bm25(pages, {_TITLE_WEIGHT}) LIMIT ?"
)


class _Index(sqlite3.Connection):
    """An SQLite connection that closes when garbage-collected, since Python warns otherwise."""

    def __del__(self) -> None:
        with suppress(sqlite3.Error):  # It may never have opened.
            self.close()


def build_index(pages: Iterable[Hit], path: str | Path = ":memory:") -> sqlite3.Connection:
    """Build a full-text index of `pages` and return its connection, or raise UserError if unwritable."""
    try:
        connection = sqlite3.connect(path, check_same_thread=False, factory=_Index)
        connection.execute(
            "CREATE VIRTUAL TABLE pages USING fts5(title, text, url UNINDEXED, tokenize='porter unicode61')"
        )
        rows = ((page.title, page.text, page.url) for page in pages)
        with connection:  # An invalid page rolls the transaction back, which removes its journal file.
            connection.executemany("INSERT INTO pages VALUES (?, ?, ?)", rows)
    except sqlite3.Error as error:
        raise UserError(f"{path}: no index can be made there ({error})") from error
    return connection


def open_index(path: str | Path) -> sqlite3.Connection:
    """Open an index file from `build_index` read-only, raising UserError if it does not exist."""
    if not Path(path).is_file():
        raise UserError(
            f"{path}: no such index; make it with `python -m executor.tasks.datasets index CORPUS {path}`"
        )
    address = f"{Path(path).resolve().as_uri()}?mode=ro"
    return sqlite3.connect(address, uri=True, check_same_thread=False, factory=_Index)


class Fts5Search:
    """A search backend over an SQLite FTS5 index, with a time limit per search.

    Searches do not block the event loop. Any query text is safe, because its words are quoted.

    Args:
        connections: Connections to the index, each serving one search at a time.
        name: The corpus name.
    """

    def __init__(
        self, connections: Sequence[sqlite3.Connection], name: str, *, time_limit_s: float = 30.0
    ) -> None:
        self._idle: asyncio.Queue[sqlite3.Connection] = asyncio.Queue()
        for connection in connections:
            self._idle.put_nowait(connection)
        self._name = name
        self._time_limit_s = time_limit_s

    async def search(self, query: str, num_hits: int) -> list[Hit]:
        """Return pages that contain any query word, ranking those with more and rarer matches first.

        Stop words are ignored unless the query has no others. At most 32 words are used.
        """
        words = list(dict.fromkeys(re.findall(r"\w+", query.lower())))
        if not words:
            raise SearchError("the query has no word")
        words = [word for word in words if not _STOP_WORDS.fullmatch(word)] or words
        match = " OR ".join(f'"{word}"' for word in words[:_MAX_WORDS])
        with waiting_for_slot():
            connection = await self._idle.get()
        asked = asyncio.ensure_future(
            asyncio.to_thread(_run_query, connection, match, num_hits, self._time_limit_s)
        )
        asked.add_done_callback(lambda done: self._free(connection, done))
        return await asyncio.shield(asked)

    async def check(self) -> str:
        """Return the corpus name and size, raising UserError if the index is invalid or empty."""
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
        """Do nothing, because the index has no process to stop and episodes still need it."""

    def _free(self, connection: sqlite3.Connection, done: "asyncio.Future[list[Hit]]") -> None:
        """Return a connection to the pool after its search finishes, even if the caller was cancelled."""
        self._idle.put_nowait(connection)
        if not done.cancelled():
            done.exception()


def _run_query(connection: sqlite3.Connection, match: str, num_hits: int, limit_s: float) -> list[Hit]:
    """Run a query in a worker thread, enforcing the time limit here because threads cannot be killed."""
    end_s = time.monotonic() + limit_s
    connection.set_progress_handler(lambda: time.monotonic() > end_s, _DEADLINE_CHECK_INSTRUCTIONS)
    try:
        return [Hit(*row) for row in connection.execute(_QUERY, (match, num_hits))]
    except sqlite3.Error as error:
        if time.monotonic() > end_s:
            raise SearchTimeout(f"no answer within {limit_s:g} s") from error
        raise EnvironmentFailed(f"the search index answers {error}") from error
