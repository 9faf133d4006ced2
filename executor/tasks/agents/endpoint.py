"""The HTTP server that agents call, with one API key per trajectory. It defaults to loopback."""

import asyncio
import json
import secrets
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from aiohttp import web

from executor.tasks.agents.protocols.messages import Messages
from executor.tasks.agents.protocols.protocol import MODEL, ApiError, read_body
from executor.tasks.agents.protocols.responses import Responses
from executor.tasks.agents.protocols.tools import Api, ChatCompletions
from executor.tasks.agents.worker import reward_in

CHAT_PATH: Final = "/v1/chat/completions"
APIS: Final[dict[str, type[Api]]] = {
    CHAT_PATH: ChatCompletions,
    "/v1/responses": Responses,
    "/v1/messages": Messages,
}
COUNTS: Final = {"/v1/responses/input_tokens": "/v1/responses", "/v1/messages/count_tokens": "/v1/messages"}
"""The token counting routes, each mapped to the route of its API."""
_BACKLOG: Final = 4096
_SHUTDOWN_S: Final = 0.1

Handler = Callable[[web.BaseRequest, bytes], Awaitable[web.StreamResponse]]
"""An HTTP handler that takes a request and its body. It may raise `ApiError`, and is cancelled if the client
disconnects.
"""


@dataclass(slots=True)
class Grant:
    """The API key and request handler of one trajectory.

    Attributes:
        on_too_large: Called with the error for an oversized body.
        reward: The last reward that the agent posted.
    """

    handler: Handler
    on_too_large: Callable[[ApiError], None] | None = None
    reward: float | None = None
    key: str = field(default_factory=lambda: f"sk-libra-{secrets.token_urlsafe(24)}")


def path_of(request: web.BaseRequest) -> str:
    """Return the request path without a duplicated `/v1` prefix.

    All clients get the same base URL, but Anthropic's appends `/v1` and OpenAI's does not.
    """
    return request.path[3:] if request.path.startswith("/v1/v1/") else request.path


def json_response(value: Any, status: int = 200) -> web.Response:
    """Return a response with a JSON body."""
    return web.Response(body=json.dumps(value).encode(), status=status, content_type="application/json")


def refuse_unknown_path(request: web.BaseRequest) -> ApiError:
    """Return the error for a route that is not served."""
    return ApiError(
        f"{request.method} {request.path[:80]} is not served. Use POST {', '.join(APIS)}.",
        status=404,
        code="unknown_url",
    )


def local_models(request: web.BaseRequest) -> web.Response:
    """Serve `/v1/models`. Every model name refers to the policy being trained."""
    name = path_of(request).removeprefix("/v1/models").strip("/")
    if request.method != "GET" or not path_of(request).startswith("/v1/models"):
        raise refuse_unknown_path(request)
    model = {"id": name or MODEL, "object": "model", "created": 0, "owned_by": "libra"}
    model |= {"type": "model", "display_name": model["id"], "created_at": "1970-01-01T00:00:00Z"}
    model |= {"lifecycle": "active"}  # The last four fields are for Anthropic's API.
    return json_response(model if name else {"object": "list", "data": [model], "has_more": False})


class Endpoint:
    """An HTTP server that routes agents' requests to their trajectories by API key.

    The constructor binds the port, or raises `OSError`.

    Args:
        without_key: The handler for requests that have no valid key.
    """

    def __init__(self, max_body_bytes: int, port: int = 0, without_key: Handler | None = None) -> None:
        self._max_body_bytes = max_body_bytes
        self._without_key = without_key
        self._grants: dict[str, Grant] = {}
        self._socket = socket.create_server(("127.0.0.1", port), backlog=_BACKLOG)
        self._runner = web.ServerRunner(
            web.Server(self._handle, access_log=None, handler_cancellation=True), shutdown_timeout=_SHUTDOWN_S
        )
        self.base_url = f"http://127.0.0.1:{self._socket.getsockname()[1]}/v1"
        self._other_urls: dict[str, str] = {}

    async def start(self) -> None:
        """Start serving requests."""
        await self._runner.setup()
        await web.SockSite(self._runner, self._socket, backlog=_BACKLOG).start()

    async def base_url_at(self, address: str) -> str:
        """Also listen on another local address and return its base URL, or raise `OSError`."""
        if address not in self._other_urls:
            family, host = (socket.AF_INET6, f"[{address}]") if ":" in address else (socket.AF_INET, address)
            listener = socket.create_server((address, 0), family=family, backlog=_BACKLOG)
            self._other_urls[address] = f"http://{host}:{listener.getsockname()[1]}/v1"
            await web.SockSite(self._runner, listener, backlog=_BACKLOG).start()
        return self._other_urls[address]

    async def close(self) -> None:
        """Close the port and all connections."""
        if self._runner.sites:  # asyncio leaks a connection that it accepts while its server closes.
            asyncio.get_running_loop().remove_reader(self._socket)
            await asyncio.sleep(0.01)
        if self._runner.server is not None:
            await self._runner.cleanup()
        self._socket.close()

    @contextmanager
    def accepting(self, grant: Grant) -> Iterator[None]:
        """Route requests with the grant's API key to its handler until the block exits."""
        self._grants[grant.key] = grant
        try:
            yield
        finally:
            del self._grants[grant.key]

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        bearer = request.headers.get("Authorization", "").partition(" ")[2].strip()
        grant = self._grants.get(bearer) or self._grants.get(request.headers.get("X-Api-Key", ""))
        try:
            if (handler := grant.handler if grant else self._without_key) is None:
                raise ApiError(
                    "Incorrect API key. Each trajectory has its own key, which expires when it ends, so create the "
                    "client with the api_key of this run of the agent.",
                    status=401,
                    code="invalid_api_key",
                )
            data = await self._read(request)
            if grant is None or (request.method, request.path) != ("POST", "/v1/reward"):
                return await handler(request, data)
            if isinstance(reward := reward_in(read_body(data)), str):
                raise ApiError(f'Post {{"reward": NUMBER}}; got {data[:80]!r}.', param="reward")
            grant.reward = reward
            return json_response({"reward": reward})
        except ApiError as error:
            is_call = path_of(request) not in COUNTS
            if error.status == 413 and is_call and grant is not None and grant.on_too_large is not None:
                grant.on_too_large(error)
            api = Messages if "anthropic-version" in request.headers else APIS.get(path_of(request), Api)
            return json_response(api.error_body(error), error.status)

    async def _read(self, request: web.BaseRequest) -> bytes:
        """Read the request body, or raise `ApiError` once its declared or actual size exceeds the limit."""
        parts: list[bytes] = []
        size, limit = 0, self._max_body_bytes
        if (request.content_length or 0) <= limit:
            if request.headers.get("Expect", "").lower() == "100-continue":
                await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            while size <= limit:
                if not (part := await request.content.readany()):
                    return b"".join(parts)
                parts.append(part)
                size += len(part)
        raise ApiError(
            f"The request's body is larger than {limit:,} bytes; shorten it, or raise max_body_bytes.",
            status=413,
            code="request_too_large",
        )
