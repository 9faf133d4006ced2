"""A faster generation endpoint inside vLLM's API server, which creates no objects per token.

It accepts the body of `/inference/v1/generate`, and streams the same events with plain lists of ids and
log-probs. vLLM still admits, aborts and finishes each request, and processes its first and last output. The
other outputs bypass vLLM's processing, unless the request has stop strings.
"""

# pyright: reportMissingImports=false

import asyncio
import base64
import io
from collections.abc import Awaitable, Callable
from typing import Any, Final

import numpy as np

from executor.engines.vllm_plugins.scheduler import LOGPROBS_KEY, REQUEST_PREFIX

PATH: Final = "/libra/v1/generate"
RANK_HEADER: Final = "x-data-parallel-rank"
"""The HTTP header that selects a request's data-parallel rank, on this route and on vLLM's own."""

_Receive = Callable[[], Awaitable[dict[str, Any]]]
_Send = Callable[[dict[str, Any]], Awaitable[None]]


class TokenRoute:
    """ASGI middleware for vLLM's `--middleware` that serves Libra's generation endpoint at `PATH`.

    The authentication middleware must wrap it.
    """

    def __init__(self, app: Callable[[Any, _Receive, _Send], Awaitable[None]]) -> None:
        self._app = app
        self._server: _Server | None = None

    async def __call__(self, scope: Any, receive: _Receive, send: _Send) -> None:
        """Serve a generation request to `PATH`, and forward all other requests."""
        path = scope.get("path")
        if path == PATH and scope.get("method") == "POST":
            response = _Response(send)
            try:
                self._server = self._server or _Server(scope["app"].state.engine_client)
                rank = dict(scope.get("headers", ())).get(RANK_HEADER.encode())
                await self._server.serve(receive, response, None if rank is None else int(rank))
            except Exception as error:
                await response.fail(error)
            return
        if path == "/openapi.json":  # FastAPI caches this schema, and clients detect features from it.
            scope["app"].openapi()["paths"][PATH] = {"post": {"summary": "Generate tokens for Libra"}}
        await self._app(scope, receive, send)


class _Response:
    """A stream of server-sent events.

    Headers are delayed until the first event, so that a rejected request gets its error status.
    """

    def __init__(self, send: _Send) -> None:
        from msgspec.json import encode

        self._send = send
        self._encode: Callable[[object], bytes] = encode
        self._started = False

    async def write(self, message: dict[str, Any], *, last: bool = False) -> None:
        if not self._started:
            await self._start(200, b"text/event-stream")
        body = b"data: " + self._encode(message) + (b"\n\ndata: [DONE]\n\n" if last else b"\n\n")
        await self._send({"type": "http.response.body", "body": body, "more_body": not last})

    async def fail(self, error: Exception) -> None:
        status = 400 if _is_client_error(error) else 500
        cause = error if str(error) else error.__cause__ or error
        message = {"error": {"message": str(cause) or type(cause).__name__, "code": status}}
        if self._started:
            await self.write(message, last=True)
            return
        await self._start(status, b"application/json")
        await self._send({"type": "http.response.body", "body": self._encode(message)})

    async def _start(self, status: int, content_type: bytes) -> None:
        self._started = True
        headers = [(b"content-type", content_type)]
        await self._send({"type": "http.response.start", "status": status, "headers": headers})


def _is_client_error(error: Exception) -> bool:
    """Return whether an error is a bad request rather than an engine failure.

    Only newer vLLM versions have a class for bad requests.
    """
    return isinstance(error, ValueError) or any(
        kind.__name__ == "VLLMClientError" for kind in type(error).__mro__
    )


class _Turn:
    """A buffer for one request's tokens until they are streamed to the client."""

    def __init__(self, has_stop: bool) -> None:
        self.has_stop = has_stop
        self.engine_id = ""
        self.tokens: list[int] = []
        self.logprobs: list[float] = []
        self.experts: list[Any] = []
        self.num_sent = 0
        self.due_at = 1
        self.due = asyncio.Event()
        self.version: str | None = None
        self.starts: list[tuple[str | None, int]] = []

    def take(self) -> dict[str, Any]:
        """Remove the unsent tokens, and return them as an OpenAI API `choice`."""
        choice = {"token_ids": self.tokens, "logprobs": {"token_logprobs": self.logprobs}}
        self.num_sent += len(self.tokens)
        self.tokens, self.logprobs = [], []
        return choice

    def _truncate(self, num_tokens: int) -> None:
        """Truncate to `num_tokens`, dropping speculative tokens past a stop string, as vLLM does."""
        surplus = self.num_sent + len(self.tokens) - num_tokens
        if surplus > 0:
            del self.tokens[-surplus:], self.logprobs[-surplus:]
            if self.experts:
                self.experts = [np.concatenate(self.experts)[:-surplus]]

    def last_message(self, final: Any) -> dict[str, Any]:
        """Build the final message from the unsent tokens, finish reason and other metadata."""
        if self.has_stop:
            self._truncate(len(final.outputs[0].token_ids))
        choice = self.take() | {"finish_reason": final.outputs[0].finish_reason}
        ends = [start for _, start in self.starts[1:]] + [self.num_sent]
        choice["weight_versions"] = [
            {"version": version, "start": start, "end": end}
            for (version, start), end in zip(self.starts, ends, strict=False)
        ]
        if self.experts:
            file = io.BytesIO()
            np.save(file, np.concatenate(self.experts))
            choice["routed_experts"] = base64.b64encode(file.getbuffer()).decode()
        details = {"cached_tokens": final.num_cached_tokens}
        return {"choices": [choice], "usage": {"prompt_tokens_details": details}}


class _PackedLogprobs:
    """A reader for the table in which vLLM 0.36 and later packs all log-probs of one engine step.

    An output's rows are found by its position in the step's outputs.
    """

    def __init__(self, packed_logprobs: Any, first_output_idx: int = 0, **_: Any) -> None:
        self._table, self._first = packed_logprobs, first_output_idx
        self._sampled: list[float] = packed_logprobs.logprobs[:, 0].tolist()
        self._others: list[tuple[int, int, int]] = []

    def sampled(self, index: int, count: int) -> list[float]:
        """Return the log-probs of the `count` tokens in the engine step's output number `index`."""
        row = self._table.cu_num_generated_tokens[self._first + index]
        return self._sampled[row : row + count]

    def pass_on(self, index: int, new_index: int) -> None:
        """Keep the log-probs of output `index` for vLLM, because its request came to another endpoint.

        `new_index` is the output's position among those forwarded to vLLM.
        """
        count = len(self._table.slice_request(self._first + index).logprobs)
        self._others.append((new_index, self._first + index, count))

    def for_others(self, num_outputs: int) -> dict[str, Any]:
        """Return keyword arguments that give vLLM's `process_outputs` the log-probs of its own requests."""
        table = self._table.gather_requests(self._others, num_outputs) if self._others else None
        return {"packed_logprobs": table, "first_output_idx": 0}


class _Server:
    """Runs requests on vLLM's `AsyncLLM`, intercepting their tokens before vLLM's output processing."""

    def __init__(self, engine: Any) -> None:
        import msgspec
        from vllm.sampling_params import RequestOutputKind, SamplingParams

        fields = [("request_id", str), ("token_ids", list[int]), ("sampling_params", SamplingParams)]
        self._decode: Any = msgspec.json.Decoder(
            msgspec.defstruct("Body", [*fields, ("priority", int, 0)])
        ).decode
        self._final_only = RequestOutputKind.FINAL_ONLY
        self._engine = engine
        self._interval: int = engine.vllm_config.scheduler_config.stream_interval
        self._turns: dict[str, _Turn] = {}
        self._logprobs: list[float] = []  # The current step's, whose outputs may span several calls.
        self._names: dict[int, list[str]] = {}  # Request ids by data-parallel rank.
        self._rows: dict[str, int] = {}
        processor = engine.output_processor
        self._states: dict[str, Any] = processor.request_states
        self._process = processor.process_outputs
        processor.process_outputs = self._process_outputs

    async def serve(self, receive: _Receive, response: _Response, rank: int | None = None) -> None:
        """Stream the response to one generation request, aborting it if the client disconnects."""
        body = self._decode(await _read_body(receive))
        name, sampling = REQUEST_PREFIX + body.request_id, body.sampling_params
        if name in self._turns:
            raise ValueError(
                f"request_id {body.request_id!r} is in flight already; give each turn its own id"
            )
        if sampling.n != 1 or sampling.logprobs != 0:
            raise ValueError(f"{PATH} takes n=1 and logprobs=0 only; use /inference/v1/generate")
        sampling.output_kind, sampling.skip_clone = self._final_only, True
        turn = self._turns[name] = _Turn(bool(sampling.stop))
        generating = asyncio.create_task(self._generate(name, body, rank))
        disconnect = asyncio.ensure_future(receive())
        for task in (generating, disconnect):
            task.add_done_callback(lambda _: turn.due.set())
        try:
            while True:
                await turn.due.wait()
                turn.due.clear()
                if generating.done() or disconnect.done():
                    break
                # If the request has ended, its last token is held back and sent with the finish reason.
                if turn.engine_id in self._states:
                    turn.due_at = self._interval
                    await response.write({"choices": [turn.take()]})
            if generating.done():
                await response.write(turn.last_message(generating.result()), last=True)
        finally:
            del self._turns[name]
            generating.cancel()
            disconnect.cancel()

    async def _generate(self, name: str, body: Any, rank: int | None) -> Any:
        prompt, final = {"type": "token", "prompt_token_ids": body.token_ids}, None
        outputs = self._engine.generate(
            prompt, body.sampling_params, name, priority=body.priority, data_parallel_rank=rank
        )
        async for output in outputs:
            final = output
        return final

    def _process_outputs(
        self, outputs: list[Any], timestamp: float, stats: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Buffer the new tokens of Libra's requests, and forward to vLLM only the outputs that it needs.

        This replaces vLLM's `OutputProcessor.process_outputs`, and is the server's only work for most tokens.
        """
        version = kwargs.get("weight_version")
        states, turns, passed_on = self._states, self._turns, []
        packed = None if kwargs.get("packed_logprobs") is None else _PackedLogprobs(**kwargs)
        for index, output in enumerate(outputs):
            if output.kv_transfer_params and LOGPROBS_KEY in output.kv_transfer_params:
                rank, names, rows, self._logprobs = output.kv_transfer_params[LOGPROBS_KEY]
                names = self._names[rank] = names or self._names.get(rank, [])
                self._rows = dict(zip(names, rows or range(len(names)), strict=False))
            state = states.get(output.request_id)
            turn = None if state is None else turns.get(state.external_req_id)
            if state is None or turn is None:
                if packed is not None:
                    packed.pass_on(index, len(passed_on))
                passed_on.append(output)
                continue
            tokens = output.new_token_ids
            if version != turn.version and tokens:
                turn.version = version
                turn.starts.append((version, turn.num_sent + len(turn.tokens)))
            turn.tokens += tokens
            if packed is not None:
                turn.logprobs += packed.sampled(index, len(tokens))
            elif getattr(output, "new_logprobs", None) is not None:  # The scheduler is not Libra's.
                turn.logprobs += output.new_logprobs.logprobs[:, 0].tolist()
                output.new_logprobs = None
            elif (row := self._rows.pop(output.request_id, None)) is not None:
                turn.logprobs += self._logprobs[row : row + len(tokens)]
            if output.routed_experts is not None:
                turn.experts.append(output.routed_experts)
                output.routed_experts = None
            if len(turn.tokens) >= turn.due_at:
                turn.engine_id = output.request_id
                turn.due.set()
            if turn.has_stop or state.is_prefilling or output.events or output.finish_reason is not None:
                passed_on.append(output)
            elif stats is not None:
                stats.num_generation_tokens += len(tokens)
                state.stats.num_generation_tokens += len(tokens)
                state.stats.last_token_ts = timestamp
        if packed is not None:
            kwargs |= packed.for_others(len(passed_on))
        return self._process(passed_on, timestamp, stats, *args, **kwargs)


async def _read_body(receive: _Receive) -> bytes:
    parts = []
    while True:
        message = await receive()
        parts.append(message.get("body", b""))
        if not message.get("more_body"):
            return b"".join(parts)
