"""A fake vLLM server without a model, for tests and for measuring the driver.

Run it as `python -m tests.support.fake_server --port 18150 --tokens-per-s 100`, or on a test's event loop with
`async with FakeServer(FakeConfig()) as server`. It drops its connections at once when it stops, like a dying engine.

The engine behind it has timing, a prefix cache and KV transfer. Tokens are a deterministic function of context and
weights, so a resumed turn continues identically and new weights take effect immediately. Token rates apply to each
request separately.
"""

import argparse
import asyncio
import contextlib
import importlib
import json
import re
import socket
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Final

from aiohttp import web

from executor.engines.vllm_plugins import kv_files
from executor.engines.vllm_plugins.kv_files import FETCH, PARK, VERSION, Note

_SHUTDOWN_S: Final = 1e-3
"""The grace period for in-flight requests at shutdown. It is nonzero because aiohttp treats 0 as no limit."""
_ACCEPT_LOOP_ITERATIONS: Final = 2
"""The event loop iterations until aiohttp sees an accepted connection: one creates the transport, and one
announces it.
"""


@dataclass(frozen=True, slots=True)
class FakeConfig:
    """Settings for the mock vLLM engine.

    Attributes:
        tokens_per_s: The decode rate per request.
        prefill_tokens_per_s: The prefill rate per request.
        generate: Whether to serve `/inference/v1/generate`, as newer vLLM does.
        versions: Whether to report weight versions, as newer vLLM does.
        kv_folder: The folder through which engines exchange KV caches, as in
            `executor.engines.vllm_plugins.kv_connector`. A mock cache takes one byte per token.
        ends_turns: Whether the finish reason at the token limit is "stop" instead of "length". This gives
            tests complete turns of a known length.
    """

    max_model_len: int = 4096
    max_num_seqs: int = 256
    block_size: int = 16
    num_blocks: int = 4096
    vocab_size: int = 512
    stream_interval_tokens: int = 16
    tokens_per_s: float = float("inf")
    prefill_tokens_per_s: float = float("inf")
    generate: bool = True
    versions: bool = True
    kv_folder: str = ""
    ends_turns: bool = False


@dataclass(slots=True)
class Faults:
    """Faults to inject into the fake server, which can be changed while it runs.

    Attributes:
        unhealthy: Whether `/health` returns 503.
        hang: Whether all requests hang.
        break_after_tokens: Cut streams off after this many tokens, without an end marker.
        error_after_tokens: End streams with an error message after this many tokens.
        refuse: An HTTP error status for every generate request.
        stuck: Paths that never respond.
        slow: Response delays in seconds, by path.
        failing: Paths that return 500.
    """

    unhealthy: bool = False
    hang: bool = False
    break_after_tokens: int | None = None
    error_after_tokens: int | None = None
    refuse: int | None = None
    stuck: set[str] = field(default_factory=set)
    slow: dict[str, float] = field(default_factory=dict)
    failing: set[str] = field(default_factory=set)


@dataclass(slots=True, eq=False)
class Stream:
    """An in-flight generation request to the mock engine.

    Attributes:
        wake: An event that interrupts the request's wait, such as after a pause or an abort.
    """

    request_id: str
    context: list[int]
    num_prompt: int
    max_tokens: int
    stop: frozenset[int]
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    aborted: bool = False
    cached_tokens: int = 0
    spans: list[list[object]] = field(default_factory=list)  # [weight version, first output index]
    queue_s: float = 0.0
    stop_strings: Sequence[list[int]] = ()  # As token ids.

    @property
    def num_output(self) -> int:
        """The number of tokens generated so far."""
        return len(self.context) - self.num_prompt

    def at_stop_string(self) -> bool:
        """Return whether the output ends with a stop string."""
        return any(
            len(end) <= self.num_output and self.context[-len(end) :] == end for end in self.stop_strings
        )

    def version_spans(self) -> list[dict[str, object]]:
        """Return the range of output tokens that each weight version generated, in vLLM's format."""
        if not self.spans:  # The request was aborted before it started.
            return []
        ends = [span[1] for span in self.spans[1:]] + [self.num_output]
        return [
            {"version": span[0], "start": span[1], "end": end}
            for span, end in zip(self.spans, ends, strict=True)
        ]


def next_token(context: Sequence[int], weights: int, vocab_size: int) -> int:
    """Return the mock model's next token, a deterministic function of context and weights."""
    return (31 * context[-1] + 7 * len(context) + 13 * weights + 5) % vocab_size


def logprob_of(token: int) -> float:
    """Return a fake log-prob that depends only on the token id. It is near 0, since the mock is deterministic."""
    return -(token % 8 + 1) / 1024


class FakeEngine:
    """A mock vLLM engine that streams deterministic tokens at a configured rate.

    Attributes:
        hold_after_tokens: Streams stall after this many output tokens, until it is reset to None.
    """

    def __init__(self, config: FakeConfig) -> None:
        self.config = config
        self.weights = 0
        self.version = "default"
        self.paused = False
        self.hold_after_tokens: int | None = None
        self.running: dict[str, Stream] = {}
        self.num_waiting = 0
        self.num_preemptions = 0
        self.prefix_queries = 0
        self.prefix_hits = 0
        self.num_generated = 0
        self._slots = asyncio.Semaphore(config.max_num_seqs)
        self._blocks: set[int] = set()

    def wake_all(self) -> None:
        """Make every in-flight request recheck whether it may continue generating."""
        for sequence in self.running.values():
            sequence.wake.set()

    def hold(self, after_tokens: int | None) -> None:
        """Stall each request after `after_tokens` output tokens, or release all requests if None."""
        self.hold_after_tokens = after_tokens
        self.wake_all()

    def set_paused(self, paused: bool) -> None:
        """Pause or resume generation."""
        self.paused = paused
        self.wake_all()

    def abort(self, request_ids: Sequence[str]) -> None:
        """Abort the given requests, ignoring unknown ids as vLLM does."""
        for request_id in request_ids:
            sequence = self.running.get(request_id)
            if sequence is not None:
                sequence.aborted = True
                sequence.wake.set()

    def reset_prefix_cache(self) -> None:
        """Clear the prefix cache, and count running requests as preempted."""
        self._blocks.clear()
        self.num_preemptions += len(self.running)

    async def run(self, sequence: Stream) -> AsyncGenerator[tuple[list[int], str | None], None]:
        """Generate a response, yielding (new tokens, finish reason). The reason is None until the end."""
        loop = asyncio.get_running_loop()
        self.running[sequence.request_id] = sequence
        queued_s = loop.time()
        self.num_waiting += 1
        is_waiting = True
        try:
            async with self._slots:
                self.num_waiting -= 1
                is_waiting = False
                sequence.queue_s = loop.time() - queued_s
                try:
                    async for item in self._steps(sequence, loop):
                        yield item
                finally:
                    self._cache_prefix(sequence.context)
        finally:
            self.num_waiting -= is_waiting
            self.running.pop(sequence.request_id, None)

    async def _steps(
        self, sequence: Stream, loop: asyncio.AbstractEventLoop
    ) -> AsyncGenerator[tuple[list[int], str | None], None]:
        config = self.config
        sequence.cached_tokens = self._lookup(sequence.context)
        due_s = loop.time() + (sequence.num_prompt - sequence.cached_tokens) / config.prefill_tokens_per_s
        unsent: list[int] = []
        while True:
            due_s = await self._wait_until_due(sequence, due_s, loop)
            if sequence.aborted:
                yield unsent, "abort"
                return
            count = 1 if not sequence.num_output else config.stream_interval_tokens
            count = min(count, sequence.max_tokens - sequence.num_output)
            if self.hold_after_tokens is not None:
                count = min(count, max(1, self.hold_after_tokens - sequence.num_output))
            reason = self._generate(sequence, count, unsent)
            due_s += count / config.tokens_per_s
            yield unsent, reason
            if reason is not None:
                return
            unsent = []

    async def _wait_until_due(self, sequence: Stream, due_s: float, loop: asyncio.AbstractEventLoop) -> float:
        """Wait until the request's next tokens are due, and return `due_s` plus any time spent paused."""
        while not sequence.aborted:
            hold = self.hold_after_tokens
            if self.paused or (hold is not None and sequence.num_output >= hold):
                stopped_s = loop.time()
                await sequence.wake.wait()
                sequence.wake.clear()
                due_s = max(due_s, loop.time()) if due_s < stopped_s else due_s + loop.time() - stopped_s
                continue
            delay_s = due_s - loop.time()
            if delay_s <= 0:
                await asyncio.sleep(0)
                return due_s
            timer = loop.call_later(delay_s, sequence.wake.set)
            await sequence.wake.wait()
            timer.cancel()
            sequence.wake.clear()
        return due_s

    def _generate(self, sequence: Stream, count: int, unsent: list[int]) -> str | None:
        if not sequence.spans or sequence.spans[-1][0] != self.version:
            sequence.spans.append([self.version, sequence.num_output])
        for _ in range(count):
            token = next_token(sequence.context, self.weights, self.config.vocab_size)
            sequence.context.append(token)
            unsent.append(token)
            self.num_generated += 1
            if token in sequence.stop or (sequence.stop_strings and sequence.at_stop_string()):
                return "stop"
        if sequence.num_output < sequence.max_tokens:
            return None
        return "stop" if self.config.ends_turns else "length"

    def _hashes(self, context: Sequence[int]) -> list[int]:
        size, value, hashes = self.config.block_size, 0, []
        for start in range(0, len(context) - size + 1, size):
            value = hash((value, tuple(context[start : start + size])))
            hashes.append(value)
        return hashes

    def _lookup(self, context: Sequence[int]) -> int:
        """Return how many leading tokens of `context` are cached, and update the hit counters.

        The last token is always recomputed, so it never counts.
        """
        hits = 0
        for value in self._hashes(context[:-1]):
            if value not in self._blocks:
                break
            hits += self.config.block_size
        self.prefix_queries += len(context)
        self.prefix_hits += hits
        return hits

    def take_up(self, context: Sequence[int]) -> None:
        """Add the full blocks of `context` to the prefix cache."""
        self._blocks.update(self._hashes(context))

    def cached(self, context: Sequence[int]) -> int:
        """Return how many leading tokens of `context[:-1]` are cached, without counting a cache hit."""
        queries, hits = self.prefix_queries, self.prefix_hits
        found = self._lookup(context)
        self.prefix_queries, self.prefix_hits = queries, hits
        return found

    def _cache_prefix(self, context: Sequence[int]) -> None:
        self._blocks.update(self._hashes(context[:-1]))


def hand_over(engine: FakeEngine, transfer: Mapping[str, Any], prompt: Sequence[int]) -> None:
    """Export or import a prompt's KV cache, as the request's `kv_transfer_params` specify.

    This happens when the request arrives, not when it is scheduled.
    """
    folder, cached = Path(engine.config.kv_folder), engine.cached(prompt)
    if PARK in transfer and cached:
        mark, weights = kv_files.digest(prompt[:cached]), transfer[VERSION]
        note = Note(mark, cached, cached, weights, engine.config.block_size, tp=1)
        kv_files.write_note(folder, transfer[PARK], 0, note)
    name = transfer.get(FETCH, "")
    note = kv_files.read_note(folder, name) if name else None
    if note is not None and note.digest == kv_files.digest(prompt[: note.num_tokens]):
        engine.take_up(prompt[: note.num_tokens])
        taken = max(0, note.num_tokens - cached)
        kv_files.taken_path(folder, name).write_text(str(taken), encoding="utf-8")


@asynccontextmanager
async def listening(app: web.Application, host: str, port: int) -> AsyncIterator[str]:
    """Serve `app` for the duration of the context, and yield its base URL.

    Port 0 picks a free port. Raises OSError if the port is taken.
    """
    with socket.create_server((host, port)) as listener:
        runner = web.AppRunner(app, shutdown_timeout=_SHUTDOWN_S, access_log=None, handler_cancellation=True)
        await runner.setup()
        try:
            await web.SockSite(runner, listener, backlog=1024).start()
            yield f"http://{host}:{listener.getsockname()[1]}"
            # asyncio leaks a connection if the server closes between accepting it and creating its transport.
            asyncio.get_running_loop().remove_reader(listener)
            for _ in range(_ACCEPT_LOOP_ITERATIONS):
                await asyncio.sleep(0)
        finally:
            await runner.cleanup()


_NAME = "fake"


class FakeServer:
    """A mock vLLM HTTP server backed by a `FakeEngine`. Port 0 picks a free port.

    Attributes:
        calls: The paths of the weight sync, pause and sleep requests received, in order.
    """

    def __init__(self, config: FakeConfig, port: int = 0, host: str = "127.0.0.1") -> None:
        self.engine = FakeEngine(config)
        self.faults = Faults()
        self.calls: list[str] = []
        self.received: list[dict[str, Any]] = []
        self.discarded: set[str] = set()  # Memory that sleep has freed and no wake-up has reallocated.
        self.base_url = ""
        self._config = config
        self._tokenizer: Any = None
        self._host, self._port = host, port
        self._stack = contextlib.AsyncExitStack()

    async def start(self) -> str:
        """Start listening and return the base URL."""
        self.base_url = await self._stack.enter_async_context(listening(self._app(), self._host, self._port))
        return self.base_url

    async def stop(self) -> None:
        """Drop all connections and stop listening."""
        await self._stack.aclose()

    async def __aenter__(self) -> "FakeServer":
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    def _app(self) -> web.Application:
        app = web.Application(middlewares=[self._inject_faults], client_max_size=2**26)
        post, get = app.router.add_post, app.router.add_get
        get("/health", self._health)
        get("/openapi.json", self._openapi)
        get("/v1/models", self._models)
        get("/metrics", self._metrics)
        post("/v1/completions", self._generate)
        post("/pause", self._pause)
        post("/resume", self._resume)
        post("/sleep", self._sleep)
        post("/wake_up", self._wake)
        post("/abort_requests", self._abort)
        post("/reset_prefix_cache", self._reset)
        post("/collective_rpc", self._rpc)
        post("/init_weight_transfer_engine", self._received)
        post("/start_weight_update", self._received)
        post("/update_weights", self._received)
        post("/finish_weight_update", self._finish_update)
        if self._config.generate:
            post("/inference/v1/generate", self._generate)
            post("/inference/v1/abort_requests", self._abort)
        if self._config.versions:
            get("/weight_info", self._weight_info)
            post("/update_weight_version", self._set_version)
        return app

    # Fault injection and server information

    @web.middleware
    async def _inject_faults(self, request: web.Request, handler: Any) -> web.StreamResponse:
        if self.faults.hang or request.path in self.faults.stuck:
            await asyncio.Event().wait()
        if request.path in self.faults.slow:
            await asyncio.sleep(self.faults.slow[request.path])
        if request.path in self.faults.failing:
            return web.json_response({"error": {"message": "made to fail", "code": 500}}, status=500)
        return await handler(request)

    async def _health(self, request: web.Request) -> web.Response:
        return web.Response(status=503 if self.faults.unhealthy else 200)

    async def _openapi(self, request: web.Request) -> web.Response:
        paths = {route.resource.canonical: {} for route in request.app.router.routes() if route.resource}
        return web.json_response({"paths": paths})

    async def _models(self, request: web.Request) -> web.Response:
        return web.json_response({"data": [{"id": _NAME, "max_model_len": self._config.max_model_len}]})

    async def _metrics(self, request: web.Request) -> web.Response:
        engine, config = self.engine, self._config
        used = sum(len(s.context) // config.block_size + 1 for s in engine.running.values())
        labels = f'{{engine="0",model_name="{_NAME}"}}'
        lines = [
            f"vllm:num_requests_running{labels} {len(engine.running) - engine.num_waiting}",
            f"vllm:num_requests_waiting{labels} {engine.num_waiting}",
            f"vllm:kv_cache_usage_perc{labels} {used / config.num_blocks}",
            f"vllm:num_preemptions_total{labels} {engine.num_preemptions}",
            f"vllm:prefix_cache_queries_total{labels} {engine.prefix_queries}",
            f"vllm:prefix_cache_hits_total{labels} {engine.prefix_hits}",
            f"vllm:generation_tokens_total{labels} {engine.num_generated}",
            f'vllm:cache_config_info{{block_size="{config.block_size}",num_gpu_blocks="{config.num_blocks}"}} 1.0',
        ]
        return web.Response(text="\n".join(lines) + "\n")

    # Generation

    async def _generate(self, request: web.Request) -> web.StreamResponse:
        body = await request.json()
        native = request.path != "/v1/completions"
        sampling = body["sampling_params"] if native else body
        prompt = body["token_ids"] if native else body["prompt"]
        if self.discarded:
            return _error("it is asleep", 409)
        if self.faults.refuse is not None:
            return _error("made to refuse", self.faults.refuse)
        if len(prompt) >= self._config.max_model_len:
            return _error(
                f"The decoder prompt (length {len(prompt)}) is longer than the maximum model length of "
                f"{self._config.max_model_len}.",
                400,
            )
        if sampling.get("prompt_logprobs") is not None:
            return _scores(prompt)
        identity = f"generate-tokens-{body['request_id']}" if native else f"cmpl-{body['request_id']}-0"
        room = self._config.max_model_len - len(prompt)
        sequence = Stream(
            request_id=identity,
            context=list(prompt),
            num_prompt=len(prompt),
            max_tokens=min(sampling["max_tokens"], room),
            stop=frozenset(sampling.get("stop_token_ids") or ()),
            stop_strings=[self._encode(text) for text in sampling.get("stop") or ()],
        )
        transfer: dict[str, Any] = body.get("kv_transfer_params") or {}
        if self._config.kv_folder and transfer:
            hand_over(self.engine, transfer, prompt)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):  # The client has disconnected.
            await self._stream(sequence, response, native, request.transport)
        return response

    def _load_tokenizer(self, folder: Path) -> None:
        file = folder / "tokenizer.json"
        if self._tokenizer is None and file.is_file() and (folder / "tokenizer_config.json").is_file():
            self._tokenizer = importlib.import_module("tokenizers").Tokenizer.from_file(str(file))

    def _encode(self, text: str) -> list[int]:
        """Tokenize `text` with the loaded model's tokenizer, or as one token per byte if there is none."""
        if self._tokenizer is None:
            return list(text.encode())
        return self._tokenizer.encode(text, add_special_tokens=False).ids

    async def _stream(
        self,
        sequence: Stream,
        response: web.StreamResponse,
        native: bool,
        transport: asyncio.Transport | None,
    ) -> None:
        async with contextlib.aclosing(self.engine.run(sequence)) as messages:
            async for tokens, reason in messages:
                choice = _choice(tokens, reason, native)
                if reason is not None and native and self._config.versions:
                    choice["weight_versions"] = sequence.version_spans()
                await _send(response, {"choices": [choice]})
                if transport is not None and _reached(sequence, self.faults.break_after_tokens):
                    transport.abort()
                    return
                if _reached(sequence, self.faults.error_after_tokens):
                    await _send(response, {"error": {"message": "made to fail", "code": 500}})
                    break
        usage = {"prompt_tokens_details": {"cached_tokens": sequence.cached_tokens}}
        metrics = {} if native else {"metrics": {"queue_time_ms": sequence.queue_s * 1e3}}
        await _send(response, {"choices": [], "usage": usage, **metrics})
        await response.write(b"data: [DONE]\n\n")

    async def _abort(self, request: web.Request) -> web.Response:
        self.engine.abort((await request.json())["request_ids"])
        return web.Response()

    # Weight sync

    async def _pause(self, request: web.Request) -> web.Response:
        self.calls.append(request.path)
        self.engine.set_paused(True)
        if request.query.get("mode", "abort") == "abort":
            self.engine.abort(list(self.engine.running))
        return web.json_response({"status": "paused"})

    async def _resume(self, request: web.Request) -> web.Response:
        self.calls.append(request.path)
        self.engine.set_paused(False)
        return web.json_response({"status": "resumed"})

    async def _reset(self, request: web.Request) -> web.Response:
        self.calls.append(request.path)
        self.engine.reset_prefix_cache()
        return web.json_response({"success": True})

    async def _sleep(self, request: web.Request) -> web.Response:
        self.calls.append(request.path)
        self.discarded = {"weights", "kv_cache"}
        self.engine.weights = -1
        self.engine.reset_prefix_cache()
        return web.Response()

    async def _wake(self, request: web.Request) -> web.Response:
        self.calls.append(request.path_qs)
        self.discarded.remove(request.query["tags"])
        return web.Response()

    async def _rpc(self, request: web.Request) -> web.Response:
        self.calls.append(request.path)
        body = await request.json()
        method, given = body["method"], body["kwargs"]
        if "weights" in self.discarded:
            return _error("its weights have no memory", 500)
        if "handles" in given:
            handle = json.loads(given["handles"])[0]
            if "version" not in handle:
                return web.json_response({"results": [{"error": "a mock maps no memory"}]})
            self.engine.weights = handle["version"]
        if method.startswith("libra_"):
            return web.json_response({"results": [{}]})
        path = given["weights_path"]
        self._load_tokenizer(Path(path))
        numbers = re.findall(r"\d+", path.rpartition("/")[2])
        self.engine.weights = int(numbers[-1]) if numbers else 0
        return web.json_response({"results": [None]})

    async def _received(self, request: web.Request) -> web.Response:
        self.calls.append(request.path)
        if request.can_read_body:
            self.received.append(await request.json())
        return web.json_response({"message": "done"})

    async def _finish_update(self, request: web.Request) -> web.Response:
        self.calls.append(request.path)
        self.engine.version = (await request.json())["weight_version"]
        self.engine.weights = int(self.engine.version)
        return web.json_response({"message": "done"})

    async def _weight_info(self, request: web.Request) -> web.Response:
        return web.json_response({"weight_version": self.engine.version})

    async def _set_version(self, request: web.Request) -> web.Response:
        self.calls.append(request.path)
        self.engine.version = (await request.json())["new_version"]
        return web.json_response({"success": True})


def _reached(sequence: Stream, tokens: int | None) -> bool:
    return tokens is not None and sequence.num_output >= tokens


def _choice(tokens: list[int], reason: str | None, native: bool) -> dict[str, Any]:
    values = [logprob_of(token) for token in tokens]
    table: dict[str, Any] = {"token_logprobs": values}
    if native:
        table = {"content": [{"token_id": t, "logprob": v} for t, v in zip(tokens, values, strict=True)]}
    return {"index": 0, "token_ids": tokens, "logprobs": table, "finish_reason": reason}


async def _send(response: web.StreamResponse, message: dict[str, Any]) -> None:
    await response.write(b"data: " + json.dumps(message).encode() + b"\n\n")


def _error(message: str, status: int) -> web.Response:
    return web.json_response({"error": {"message": message, "code": status}}, status=status)


def _scores(prompt: list[int]) -> web.Response:
    table = [None, *({str(token): {"logprob": logprob_of(token)}} for token in prompt[1:])]
    return web.json_response({"choices": [{"prompt_logprobs": table}], "prompt_logprobs": table})


async def _serve(server: FakeServer) -> None:
    sys.stdout.write(await server.start() + "\n")
    sys.stdout.flush()
    await asyncio.Event().wait()


def main() -> None:
    """Run the fake server from the command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--tokens-per-s", type=float, default=float("inf"), help="of each stream")
    parser.add_argument("--prefill-tokens-per-s", type=float, default=float("inf"))
    parser.add_argument("--stream-interval", type=int, default=16)
    parser.add_argument("--max-num-seqs", type=int, default=256)
    parser.add_argument("--max-model-len", type=int, default=4096)
    given = parser.parse_args()
    config = FakeConfig(
        max_model_len=given.max_model_len,
        max_num_seqs=given.max_num_seqs,
        stream_interval_tokens=given.stream_interval,
        tokens_per_s=given.tokens_per_s,
        prefill_tokens_per_s=given.prefill_tokens_per_s,
    )
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(FakeServer(config, given.port)))


if __name__ == "__main__":
    main()
