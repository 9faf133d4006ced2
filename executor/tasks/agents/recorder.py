"""The `libra record` command, which records a workload trace from an agent's model calls.

The trace is saved every few seconds, so a kill loses only the latest calls and, with `--data`, running episodes.
"""

import argparse
import asyncio
import json
import os
import signal
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import aiohttp
from aiohttp import web

from executor.tasks.agents.endpoint import CHAT_PATH, Endpoint, Grant, refuse_unknown_path
from executor.tasks.agents.protocols import protocol
from executor.tasks.agents.protocols.protocol import ApiError
from executor.tasks.agents.runner import AgentRunner
from executor.tasks.agents.trace import Exchange, Trace, Trajectory
from executor.tasks.datasets.loading import load
from executor.tasks.tools.result import EnvironmentFailed
from libra.config.tasks.agent import MAX_BODY_BYTES, AgentConfig
from libra.core.errors import UserError
from libra.system import atomic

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

_SAVE_S: Final = 5.0
_CONNECT_S: Final = 30.0
_CONCURRENCY: Final = 8
_SESSION_HEADER: Final = "X-Session-ID"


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
        headers = {name.lower(): value for name, value in _forwarded(http.headers)}
        if self._api_key is not None:
            headers.pop("authorization", None)
            headers |= {"authorization": f"Bearer {self._api_key}"} if self._api_key else {}

        def note(parts: list[bytes]) -> None:
            if body is not None and parts:
                self._record_exchange(body, parts, asked_s, on_answer)
            elif body is not None:
                self._on_skipped("its stream broke off or was empty")

        url = self._upstream + http.path_qs.removeprefix("/v1")
        try:
            async with self._session.request(
                http.method, url, data=data or None, headers=headers, allow_redirects=False
            ) as answer:
                kept = dict(_forwarded(answer.headers))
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


def _forwarded(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(name, value) for name, value in headers.items() if name.lower() not in _UNFORWARDED_HEADERS]


async def _relay(
    http: web.BaseRequest,
    answer: aiohttp.ClientResponse,
    response: web.StreamResponse,
    hides_usage: bool,
    note: Callable[[list[bytes]], None],
) -> web.StreamResponse:
    """Relay a streaming response to the agent as it arrives, and pass its chunks to `note` for recording.

    `note` is called once, with no chunks if the stream broke off. That is before the final line is sent, because
    clients disconnect at that line.
    """
    parts: list[bytes] = []
    is_noted = False
    try:
        await response.prepare(http)
        async for line in answer.content:
            payload = line[5:].strip() if line.startswith(b"data:") else b""
            if payload == b"[DONE]" and not is_noted:
                note(parts)
                is_noted = True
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
    except (aiohttp.ClientError, ConnectionError):
        parts = []
        if http.transport is not None:
            http.transport.abort()  # The agent must see that the stream broke off.
    if not is_noted:
        note(parts)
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


def record(args: argparse.Namespace, say: Callable[[str], None]) -> int:
    """Record agents' model calls until they finish or a signal arrives, and return the exit status.

    Raises:
        UserError: If the arguments are invalid, or nothing was recorded.
    """
    args.out.parent.mkdir(parents=True, exist_ok=True)
    atomic.partial_path(args.out).touch()  # Detect an unwritable directory before doing any work.
    atomic.partial_path(args.out).unlink()
    recorder = _Recorder(args, say)
    try:
        asyncio.run(recorder.run())
    finally:
        recorder.save()
    trace, kept = recorder.trace, recorder.trace.kept
    for problem, count in recorder.problems.items():
        say(f"warning: {count:,} in all: {problem}")
    if not kept:
        raise UserError(f"no trajectory was recorded, so {args.out} was not written")
    if count := trace.counts["estimated"]:
        say(
            f"warning: the server sent no usage for {count:,} calls; their tokens are estimated as characters / 4"
        )
    say(
        f"recorded {len(kept):,} trajectories with {sum(len(each.rows) for each in kept):,} calls in {args.out}; "
        f"{trace.counts['merged']:,} extended an earlier call, and {trace.counts['forked']:,} rewrote the history"
    )
    return 0


class _Recorder:
    def __init__(self, args: argparse.Namespace, say: Callable[[str], None]) -> None:
        self._args, self._say = args, say
        self._max_body_bytes = args.max_body_bytes or MAX_BODY_BYTES
        self.trace = Trace()
        self.problems: Counter[str] = Counter()
        self._num_saved = 0

    def save(self) -> None:
        if (count := sum(len(each.rows) for each in self.trace.kept)) > self._num_saved:
            atomic.write_file(self._args.out, self.trace.as_csv())
            self._num_saved = count

    async def run(self) -> None:
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_S)
        connector, jar = aiohttp.TCPConnector(limit=0), aiohttp.DummyCookieJar()
        async with aiohttp.ClientSession(
            connector=connector, timeout=timeout, cookie_jar=jar, read_bufsize=self._max_body_bytes
        ) as session:
            work = asyncio.create_task(self._run_agents(session) if self._args.data else self._serve(session))
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, work.cancel)
            while not (await asyncio.wait([work], timeout=_SAVE_S))[0]:
                self.save()
            with suppress(asyncio.CancelledError):
                work.result()

    def _warn(self, kind: str, why: str) -> None:
        count = self.problems[kind] = self.problems[kind] + 1
        if count.bit_count() == 1:
            self._say(f"warning: {kind} ({count} so far): {why}")

    def _proxy(self, session: aiohttp.ClientSession, api_key: str | None) -> Proxy:
        return Proxy(session, self._args.upstream, api_key, partial(self._warn, "a call was not recorded"))

    async def _serve(self, session: aiohttp.ClientSession) -> None:
        proxy = self._proxy(session, None)

        async def handle(http: web.BaseRequest, data: bytes) -> web.StreamResponse:
            name = http.headers.get(_SESSION_HEADER, "")
            return await proxy.forward(http, data, partial(self.trace.add, session=name))

        try:
            endpoint = Endpoint(self._max_body_bytes, self._args.port or 0, handle)
        except OSError as error:
            raise UserError(
                f"--port {self._args.port}: {os.strerror(error.errno or 0)}; choose another"
            ) from None
        try:
            await endpoint.start()
            self._say(
                f"recording; run your agent with OPENAI_BASE_URL={endpoint.base_url} and end with Ctrl-C"
            )
            await asyncio.Event().wait()
        finally:
            await endpoint.close()

    async def _run_agents(self, session: aiohttp.ClientSession) -> None:
        args, variable = self._args, self._args.api_key_variable
        if variable and not os.environ.get(variable):
            raise UserError("--api-key-variable: no such variable is set; give its name, not the key itself")
        proxy = self._proxy(session, os.environ[variable].strip() if variable else "")
        limits: dict[str, Any] = {"max_body_bytes": self._max_body_bytes} | (
            {"timeout_s": args.timeout_s} if args.timeout_s else {}
        )
        try:
            config = AgentConfig(function=args.function or "", command=args.command or "", **limits)
        except ValueError as error:
            raise UserError(f"--{error}") from None
        rows = load(args.data, lambda row: row.values).items[: args.limit]
        waiting = (pair for pair in enumerate(rows) for _ in range(args.samples or 1))
        runner = AgentRunner(config)
        runner.log_path, runner.hidden_variables = args.out.with_suffix(".log"), (variable,)
        try:
            await runner.start()
            self._say(
                f"running {len(rows) * (args.samples or 1):,} trajectories; their output is in {runner.log_path}"
            )
            count = args.concurrency or _CONCURRENCY
            await asyncio.gather(*(self._work(runner, config, proxy, waiting) for _ in range(count)))
        finally:
            await runner.close()

    async def _work(
        self,
        runner: AgentRunner,
        config: AgentConfig,
        proxy: Proxy,
        waiting: Iterator[tuple[int, dict[str, Any]]],
    ) -> None:
        for task, row in waiting:
            trajectory = Trajectory(str(task))
            handler = partial(proxy.forward, on_answer=partial(self.trace.add, trajectory=trajectory))
            try:
                async with asyncio.timeout(config.timeout_s):
                    reward = await runner.run(row, Grant(handler))
                if not trajectory.rows:
                    raise runner.failure("none of its calls was answered")
            except (EnvironmentFailed, TimeoutError) as error:
                why = str(error) or f"it took more than --timeout-s, {config.timeout_s:g} s"
                self._warn("a trajectory failed and was left out", why)
            else:
                self.trace.finish(trajectory, reward, asyncio.get_running_loop().time())
