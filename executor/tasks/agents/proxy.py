"""A recording proxy between an agent and the user's inference server."""

import asyncio
import json
from collections.abc import Callable, Iterable
from typing import Any, Final

import aiohttp
from aiohttp import web

from executor.tasks.agents.endpoint import CHAT_PATH, refuse_unknown_path
from executor.tasks.agents.protocols import protocol
from executor.tasks.agents.protocols.protocol import ApiError
from executor.tasks.agents.trace import Exchange

_UNFORWARDED_HEADERS: Final = frozenset(
    (
        "host",
        "content-length",
        "content-encoding",
        "accept-encoding",
        "connection",
        "transfer-encoding",
        "expect",
    )
)


class Proxy:
    """Forwards an agent's requests to an inference server, and records each completed chat call.

    Args:
        upstream: The server's base URL.
        api_key: The key that replaces the agent's key, or None to keep it.
        on_skipped: Called with the reason if a call is not recorded.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        upstream: str,
        api_key: str | None,
        on_skipped: Callable[[str], None],
    ) -> None:
        self._session, self._upstream, self._api_key = session, upstream.rstrip("/"), api_key
        self._on_skipped = on_skipped

    async def forward(
        self, http: web.BaseRequest, data: bytes, on_answer: Callable[[Exchange], None]
    ) -> web.StreamResponse:
        """Forward a request to the upstream server and relay its response.

        The body is forwarded unchanged, except that a streaming chat request is made to ask for usage, which
        has the token counts.
        """
        if not http.path.startswith("/v1/") or ".." in http.path:
            raise refuse_unknown_path(http)
        asked_s, body = asyncio.get_running_loop().time(), None
        if (http.method, http.path) == ("POST", CHAT_PATH):
            body = protocol.read_body(data)
            if body.get("stream") and not protocol.wants_usage(body):
                data = json.dumps(body | {"stream_options": {"include_usage": True}}).encode()
        elif http.method == "POST":
            self._on_skipped(f"{http.path[:80]} is not Chat Completions")
        headers = {
            name.lower(): value
            for name, value in http.headers.items()
            if name.lower() not in _UNFORWARDED_HEADERS
        }
        if self._api_key is not None:
            headers.pop("authorization", None)
            headers |= {"authorization": f"Bearer {self._api_key}"} if self._api_key else {}

        def note(parts: list[bytes]) -> None:
            if body is not None and parts:
                self._record_exchange(body, parts, asked_s, on_answer)

        url = self._upstream + http.path_qs.removeprefix("/v1")
        try:
            async with self._session.request(
                http.method, url, data=data or None, headers=headers, allow_redirects=False
            ) as answer:
                kept = {
                    name: value
                    for name, value in answer.headers.items()
                    if name.lower() not in _UNFORWARDED_HEADERS
                }
                if answer.status == 200 and answer.content_type == "text/event-stream":
                    hides_usage = body is not None and not protocol.wants_usage(body)
                    return await _relay(http, answer, web.StreamResponse(headers=kept), hides_usage, note)
                content = await answer.read()
                if answer.status == 200:
                    note([content])
                elif body is not None:
                    self._on_skipped(f"the server answered with status {answer.status}")
                return web.Response(body=content, status=answer.status, headers=kept)
        except aiohttp.ClientError as error:
            self._on_skipped(why := f"{self._upstream} did not answer: {error}")
            raise ApiError(why, status=502) from None

    def _record_exchange(
        self, body: dict[str, Any], parts: list[bytes], asked_s: float, on_answer: Callable[[Exchange], None]
    ) -> None:
        try:
            request = protocol.read_chat(body)
            message, usage = _merge_chunks(map(json.loads, parts))
            reply = protocol.read_message(message, len(request.messages))
        except (ApiError, ValueError, LookupError, TypeError, AttributeError) as error:
            self._on_skipped(f"it cannot be read: {str(error)[:120]}")
        else:
            on_answer(Exchange(request, message, reply, usage, asked_s, asyncio.get_running_loop().time()))


async def _relay(
    http: web.BaseRequest,
    answer: aiohttp.ClientResponse,
    response: web.StreamResponse,
    hides_usage: bool,
    note: Callable[[list[bytes]], None],
) -> web.StreamResponse:
    """Relay a streaming response to the agent as it arrives, and pass its chunks to `note` for recording.

    `note` is called before the final line is sent, because clients disconnect at that line.
    """
    parts: list[bytes] = []
    try:
        await response.prepare(http)
        async for line in answer.content:
            payload = line[5:].strip() if line.startswith(b"data:") else b""
            if payload == b"[DONE]":
                note(parts)
                parts = []
            elif payload:
                parts.append(payload)
                chunk = protocol.decoded(payload.decode(errors="replace")) if b'"usage"' in payload else None
                if (
                    hides_usage
                    and isinstance(chunk, dict)
                    and chunk.get("usage")
                    and not chunk.get("choices")
                ):
                    continue
            await response.write(line)
        note(parts)
    except (aiohttp.ClientError, ConnectionError):
        if http.transport is not None:
            http.transport.abort()  # The agent must see that the stream broke off.
    return response


def _merge_chunks(responses: Iterable[dict[str, Any]]) -> tuple[dict[str, Any], tuple[int, int] | None]:
    """Return the first choice's message and the token counts from a response or its stream chunks."""
    content, calls, usage, has_choice = "", dict[int, dict[str, str]](), None, False
    for response in responses:
        if counts := response.get("usage"):
            usage = int(counts["prompt_tokens"]), int(counts["completion_tokens"])
        if response.get("error"):
            raise ValueError(f"the server sent the error {response['error']}")
        for choice in response.get("choices") or ():
            if choice.get("index", 0) == 0:
                part, has_choice = choice.get("message") or choice.get("delta") or {}, True
                content += part.get("content") or ""
                for position, call in enumerate(part.get("tool_calls") or ()):
                    whole = calls.setdefault(call.get("index", position), {"name": "", "arguments": ""})
                    for key in whole:
                        whole[key] += (call.get("function") or {}).get(key) or ""
    if not has_choice:
        raise ValueError("the answer has no choices")
    return {
        "role": "assistant",
        "content": content,
        "tool_calls": [{"function": c} for c in calls.values()],
    }, usage
