"""The HTTP session that all engine clients share, and requests that report any failure as an `EngineError`."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, TypedDict, Unpack

import aiohttp
from pydantic_core import PydanticSerializationError, to_json

from executor.engines.errors import EngineTimeout, EngineUnreachable, RequestRefused
from executor.engines.http.wire import (
    refusal,
)
from executor.engines.vllm_plugins.token_route import RANK_HEADER
from executor.system import access
from executor.system.error_text import first_line
from executor.system.launchers.connector import PatientConnector

CONNECT_TIMEOUT_S: Final = 10.0
_IDLE_S: Final = 2.0
"""The keep-alive timeout. It is below the server's (5 s for uvicorn), because a request on a closing
connection fails and a POST cannot safely be retried.
"""


def new_session(secret: str = "", patience_s: float = 0.0) -> aiohttp.ClientSession:
    """Create the HTTP session for all engines, with no connection limit and no overall timeout.

    Each turn in flight needs its own connection.

    Args:
        patience_s: How long a request keeps trying to connect to an unresponsive host.
    """
    return aiohttp.ClientSession(
        connector=PatientConnector(patience_s, limit=0, keepalive_timeout=_IDLE_S),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S),
        trust_env=False,
        headers=access.headers(secret),
    )


class _Options(TypedDict, total=False):
    body: Any
    params: Mapping[str, str] | None
    dp_rank: int | None


class EngineHttp:
    """Low-level HTTP calls to one engine. `num_messages` counts the messages streamed across all turns."""

    def __init__(self, base_url: str, session: aiohttp.ClientSession) -> None:
        self.base_url = base_url.rstrip("/")
        self.num_messages = 0
        self._session = session

    @contextlib.asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        *,
        timeout_s: float | None,
        body: Any = None,
        params: Mapping[str, str] | None = None,
        dp_rank: int | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request and yield the successful response with its body unread.

        The body must be read inside the `async with` block. Raises `EngineError` on failure.
        """
        headers = None if dp_rank is None else {RANK_HEADER: str(dp_rank)}
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._session.request(
                    method, self.base_url + path, data=_payload(body), params=params, headers=headers
                ) as response,
            ):
                if response.status >= 400:
                    raise _http_error(self.base_url + path, response.status, await response.read())
                yield response
        except TimeoutError:
            what = "the connection timed out" if timeout_s is None else f"no answer within {timeout_s:g} s"
            raise EngineTimeout(f"{self.base_url}{path}: {what}") from None
        except (aiohttp.ClientError, ConnectionError, OSError) as error:
            raise EngineUnreachable(f"{self.base_url}{path}: {first_line(error)}") from None

    async def read(
        self, method: str, path: str, *, timeout_s: float | None, **options: Unpack[_Options]
    ) -> bytes:
        """Send a request and return the response body. Raises `EngineError` on failure."""
        async with self.open(method, path, timeout_s=timeout_s, **options) as response:
            return await response.read()

    async def json(
        self, method: str, path: str, *, timeout_s: float | None, **options: Unpack[_Options]
    ) -> Any:
        """Send a request and return the parsed JSON, or None for an empty body. Raises `EngineError` on failure."""
        raw = await self.read(method, path, timeout_s=timeout_s, **options)
        try:
            return json.loads(raw) if raw else None
        except ValueError:
            raise RequestRefused(f"{self.base_url}{path}: answered with no JSON", 200) from None


def _http_error(where: str, status: int, raw: bytes) -> RequestRefused:
    try:
        answer: object = json.loads(raw)
    except ValueError:
        answer = raw.decode(errors="replace")
    return refusal(where, answer, status)


def _payload(body: Any) -> aiohttp.Payload | None:
    """Encode a JSON body with `to_json`, which is four times as fast as `json.dumps` on long token lists."""
    if body is None:
        return None
    try:
        data = to_json(body)
    except PydanticSerializationError:  # A lone surrogate is not valid UTF-8 and must be escaped.
        data = json.dumps(body).encode()
    return aiohttp.BytesPayload(data, content_type="application/json")
