"""A search backend that uses a SearXNG server's JSON API (`GET /search?q=...&format=json`)."""

import asyncio
import contextlib
import json
import re
from typing import Any, Final

import aiohttp

from executor.tasks.tools.queueing import waiting_for_slot
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.search.base import Hit, SearchError, SearchTimeout
from libra.config.tasks.questions import SearxngConfig
from libra.core.errors import UserError, without_place

_MAX_ANSWER_BYTES: Final = 8 << 20
_TRY_AGAIN: Final = frozenset({500, 502, 503, 504})
_BAD_QUERY: Final = frozenset({400, 413, 414, 422})
_OPERATOR: Final = re.compile(r"(?<!\S)[!:<?]+")
"""SearXNG's word prefixes that select engines, a language or a timeout, or redirect to another site."""
_MAX_QUERY_CHARACTERS: Final = 500
_PROBE: Final = "test"
_NUM_CHECKS: Final = 5
"""The number of test queries needed to detect SearXNG's limiter, which allows four JSON requests per hour."""
_NO_JSON: Final = "add json to search.formats in its settings.yml"


class _Passing(SearchError):
    """A transient search failure that is worth retrying."""


class _Unreachable(_Passing):
    """A transient failure to reach the server, which the query cannot have caused."""


class _NoEngine(_Passing):
    """An empty search result while some of the server's engines were unresponsive."""


class _ServerUnavailable(EnvironmentFailed):
    """The error for a server that answers no query. Episodes wait for it for up to `outage_limit_s`."""

    outage_limit_s: float


class SearxngSearch:
    """A search backend that queries a SearXNG server, with one rate limit across all episodes.

    Transient failures (a busy, restarting or slow server) are retried, and permanent ones (HTML instead of
    JSON) are not. Error messages say what to change on the server.

    If all attempts fail, a probe query shows whether the query or the server is at fault. If the probe fails
    too, the search reports an outage.
    """

    def __init__(self, config: SearxngConfig) -> None:
        if not config.url:
            raise UserError("searxng.url: is missing; name the server, such as http://searxng-host:8080")
        self.config = config
        self._address = config.url.rstrip("/").removesuffix("/search") + "/search"
        self._session: aiohttp.ClientSession | None = None
        self._next_s = 0.0

    async def search(self, query: str, num_hits: int) -> list[Hit]:
        """Return up to `num_hits` results, retrying transient failures."""
        query = _OPERATOR.sub("", query.encode("utf-8", "replace").decode())[:_MAX_QUERY_CHARACTERS]
        if not query.strip():
            raise SearchError("the query has no word")
        with contextlib.suppress(_Passing, SearchTimeout):
            return (await self._request_with_retries(query))[:num_hits]
        try:
            await self._request(_PROBE)
        except SearchError as error:
            raise self._outage(error) from error
        try:
            return (await self._request_with_retries(query))[:num_hits]
        except _NoEngine:  # The other engines work, and found nothing.
            return []
        except _Unreachable as error:
            raise self._outage(error) from error

    def _outage(self, error: SearchError) -> EnvironmentFailed:
        failure = _ServerUnavailable(str(error), place=self.config.url)
        failure.outage_limit_s = self.config.outage_limit_s
        return failure

    async def _request_with_retries(self, query: str) -> list[Hit]:
        wait_s = self.config.retry_wait_s
        for _ in range(self.config.num_tries - 1):
            with contextlib.suppress(_Passing, SearchTimeout):
                return await self._request(query)
            await asyncio.sleep(wait_s)
            wait_s *= 2
        return await self._request(query)

    async def check(self) -> str:
        """Verify that the server answers test queries with JSON, even without hits, or raise UserError."""
        try:
            for _ in range(_NUM_CHECKS):
                await self._request_with_retries(_PROBE)
        except (SearchError, EnvironmentFailed) as error:
            problem = without_place(error, self.config.url) if isinstance(error, UserError) else str(error)
            raise UserError(
                problem, place=self.config.url, fix="start SearXNG there, or use another backend"
            ) from error
        return f"{self.config.url}: SearXNG answers"

    async def close(self) -> None:
        """Close the HTTP session."""
        session, self._session = self._session, None
        self._next_s = 0.0  # The next event loop has its own clock.
        if session is not None:
            await session.close()

    async def _wait_for_rate_limit(self) -> None:
        """Sleep until the rate limit allows the next request, spacing requests evenly."""
        if self.config.max_requests_per_s:
            now_s = asyncio.get_running_loop().time()
            at_s = max(now_s, self._next_s)
            self._next_s = at_s + 1 / self.config.max_requests_per_s
            with waiting_for_slot():
                await asyncio.sleep(at_s - now_s)

    async def _request(self, query: str) -> list[Hit]:
        await self._wait_for_rate_limit()
        if self._session is None:
            self._session = aiohttp.ClientSession(
                timeout=aiohttp.ClientTimeout(total=self.config.time_limit_s)
            )
        asked = {"q": query, "format": "json"} | (
            {"engines": self.config.engines} if self.config.engines else {}
        )
        try:
            async with self._session.get(self._address, params=asked, allow_redirects=False) as response:
                body = await response.content.read(_MAX_ANSWER_BYTES)
                while len(body) < _MAX_ANSWER_BYTES and (
                    more := await response.content.read(_MAX_ANSWER_BYTES)
                ):
                    body += more
        except TimeoutError:
            raise SearchTimeout(f"no answer within {self.config.time_limit_s:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            raise _Unreachable(f"no connection ({error or type(error).__name__})") from error
        try:
            _check_status(response.status, response.headers.get("Location", ""))
            return _read(body)
        except EnvironmentFailed as error:
            raise EnvironmentFailed(str(error), place=self.config.url) from error


def _check_status(status: int, location: str) -> None:
    message = f"answered with status {status}"
    if status == 429:
        raise _Unreachable(
            f"{message}: set server.limiter to false in its settings.yml, or lower max_requests_per_s"
        )
    if status in _TRY_AGAIN:
        raise (_Passing if status == 500 else _Unreachable)(message)
    if status in _BAD_QUERY:
        raise SearchError(message)
    if status == 403:
        raise EnvironmentFailed(f"refused JSON with status 403: {_NO_JSON}")
    if 300 <= status < 400:
        raise EnvironmentFailed(
            f"redirects to {location[:200]!r}: set searxng.url to the server's final address"
        )
    if status != 200:
        raise EnvironmentFailed(message)


def _read(body: bytes) -> list[Hit]:
    try:
        answer: Any = json.loads(body)
        results = answer["results"]
        hits = [Hit(_text(each, "title"), _text(each, "content"), _text(each, "url")) for each in results]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        what = "a page" if body.lstrip()[:1] == b"<" else "something else"
        raise EnvironmentFailed(f"answered with {what} instead of JSON results: {_NO_JSON}") from error
    silent = answer.get("unresponsive_engines")
    if not hits and silent:
        raise _NoEngine(f"none of its engines answered ({json.dumps(silent)[:200]})")
    return hits


def _text(result: Any, name: str) -> str:
    return str(result.get(name) or "")
