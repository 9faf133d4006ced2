"""The HTTP client of one engine: streamed generation, control endpoints and Prometheus metrics.

It exchanges token ids, never text, and picks endpoints from the engine's `features`. Every failure except
cancellation is a one-line `EngineError` that begins with the engine's address. `Generation.so_far` returns
the tokens and log-probs received, even after a failure. Timestamps use the caller's clock.
"""

import asyncio
import contextlib
import json
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

import aiohttp
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample
from pydantic_core import PydanticSerializationError, to_json

from executor.engines.errors import EngineError, EngineTimeout, EngineUnreachable, RequestRefused
from executor.engines.http.cache_report import CacheReport
from executor.engines.http.features import (
    DERENDER,
    Features,
    ParseRequest,
    derender_body,
    first_call,
    from_openapi,
)
from executor.engines.http.wire import (
    BATCHED,
    GENERATE,
    GenerateRequest,
    GenerateResult,
    Transport,
    read_messages,
    read_scores,
    read_version,
    refusal,
    score_body,
    score_completions_body,
    stock_transport,
)
from executor.engines.vllm_plugins.token_route import RANK_HEADER
from executor.system import access
from executor.system.launchers.connector import PatientConnector
from executor.tasks.environments.base import ParsedCall


@dataclass(frozen=True, slots=True)
class EngineMetrics:
    """An engine's current gauges and its counters since startup.

    Gauges keep their last value while the engine is paused. `kv_used_fraction` is between 0 and 1.
    `prefix_queries` and `prefix_hits` count tokens. The draft and acceptance counters describe speculative
    decoding.
    """

    num_running: int
    num_waiting: int
    kv_used_fraction: float
    num_preemptions: int
    prefix_queries: int
    prefix_hits: int
    prompt_tokens: int
    generation_tokens: int
    num_drafts: int = 0
    drafted_tokens: int = 0
    accepted_tokens: int = 0
    accepted_by_position: tuple[int, ...] = ()


def read_metrics(text: str) -> EngineMetrics:
    """Parse vLLM's Prometheus metrics, summing over ranks but averaging KV usage. Missing metrics are 0."""
    totals = {name: 0.0 for name in _FIELDS.values()}
    by_position: dict[str, int] = {}
    for sample in _samples(text, *totals, _BY_POSITION):
        if sample.name == _BY_POSITION:
            position = sample.labels.get("position", "")
            by_position[position] = by_position.get(position, 0) + int(sample.value)
        else:
            totals[sample.name] += sample.value
    values = {field: totals[name] for field, name in _FIELDS.items()}
    fraction = values.pop("kv_used_fraction") / _num_ranks(text)
    return EngineMetrics(
        kv_used_fraction=fraction,
        accepted_by_position=tuple(by_position.get(str(each), 0) for each in range(len(by_position))),
        **{field: int(value) for field, value in values.items()},
    )


def _num_ranks(text: str) -> int:
    """Return the number of data-parallel ranks in a Prometheus metrics page."""
    return max(1, sum(1 for _ in _samples(text, _FIELDS["kv_used_fraction"])))


def read_cache(text: str) -> CacheReport | None:
    """Return the KV cache that a Prometheus metrics page reports, if any."""
    for sample in _samples(text, "vllm:cache_config_info"):
        labels, num_ranks = sample.labels, _num_ranks(text)
        with suppress(KeyError, ValueError):
            pool = int(labels["num_gpu_blocks"]), int(labels["block_size"])
            # vLLM sums the blocks over the ranks, but not these two.
            with suppress(KeyError, ValueError):
                size_tokens, num_seqs = (
                    int(labels["kv_cache_size_tokens"]),
                    float(labels["kv_cache_max_concurrency"]),
                )
                return CacheReport(*pool, num_ranks * size_tokens, num_ranks * num_seqs)
            return CacheReport(*pool)
    return None


def _samples(text: str, *names: str) -> Iterator[Sample]:
    """Yield the well-formed samples of the named Prometheus metrics.

    Other lines are skipped, because parsing hundreds of histogram lines would stall the driver's event loop.
    """
    for line in text.splitlines():
        if line.startswith(names):
            with suppress(ValueError, IndexError):
                for family in text_string_to_metric_families(line):
                    yield from (sample for sample in family.samples if sample.name in names)


_FIELDS = {
    "num_running": "vllm:num_requests_running",
    "num_waiting": "vllm:num_requests_waiting",
    "kv_used_fraction": "vllm:kv_cache_usage_perc",
    "num_preemptions": "vllm:num_preemptions_total",
    "prefix_queries": "vllm:prefix_cache_queries_total",
    "prefix_hits": "vllm:prefix_cache_hits_total",
    "prompt_tokens": "vllm:prompt_tokens_total",
    "generation_tokens": "vllm:generation_tokens_total",
    "num_drafts": "vllm:spec_decode_num_drafts_total",
    "drafted_tokens": "vllm:spec_decode_num_draft_tokens_total",
    "accepted_tokens": "vllm:spec_decode_num_accepted_tokens_total",
}
_BY_POSITION = "vllm:spec_decode_num_accepted_tokens_per_pos_total"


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
        self,
        method: str,
        path: str,
        *,
        timeout_s: float | None,
        body: Any = None,
        params: Mapping[str, str] | None = None,
        dp_rank: int | None = None,
    ) -> bytes:
        """Send a request and return the response body. Raises `EngineError` on failure."""
        async with self.open(
            method, path, timeout_s=timeout_s, body=body, params=params, dp_rank=dp_rank
        ) as response:
            return await response.read()

    async def json(
        self,
        method: str,
        path: str,
        *,
        timeout_s: float | None,
        body: Any = None,
        params: Mapping[str, str] | None = None,
        dp_rank: int | None = None,
    ) -> Any:
        """Send a request and return the parsed JSON, or None for an empty body. Raises `EngineError` on failure."""
        raw = await self.read(method, path, timeout_s=timeout_s, body=body, params=params, dp_rank=dp_rank)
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


def first_line(error: BaseException) -> str:
    """Return the first line of an exception's message, or its type name."""
    lines = str(error).strip().splitlines()
    return lines[0] if lines else type(error).__name__


_DATA = b"data: "
_NO_DATA = (b":", b"event:", b"id:", b"retry:")
"""Prefixes of SSE comments and fields that a proxy may add. All other messages are kept, since a corrupt one
may have contained tokens.
"""
_DONE = b"[DONE]"
_NAN = float("nan")


class Generation:
    """One streaming generation request, created by `EngineClient.open`.

    Cancelling `run` closes the connection, which makes the engine abort the request.

    Attributes:
        on_data: Called whenever stream data arrives.
    """

    def __init__(
        self,
        http: EngineHttp,
        path: str,
        body: dict[str, Any],
        request: GenerateRequest,
        now: Callable[[], float],
    ) -> None:
        self.request = request
        self._http = http
        self._path = path
        self._body = body
        self._now = now
        self._messages: list[bytes] = []
        self._rest = bytearray()
        self.submitted_at = _NAN
        self.first_token_at = _NAN
        self.on_data: Callable[[], None] | None = None

    @property
    def num_messages(self) -> int:
        """The number of streamed messages received for this request, each of which may contain several tokens."""
        return len(self._messages)

    def token_ids_from(self, first_message: int) -> tuple[int, ...]:
        """Return the tokens received from stream message `first_message` onward.

        The response's final message may be skipped, because its weight versions can refer to tokens before
        `first_message`.
        """
        return read_messages(self._messages[first_message:], self._http.base_url)["token_ids"]

    async def run(self, timeout_s: float | None = None) -> GenerateResult:
        """Send the request and stream the response until generation ends.

        Raises:
            EngineError: On failure. A truncated stream raises `EngineUnreachable`.
        """
        self.submitted_at = self._now()
        complete = False
        async with self._http.open(
            "POST", self._path, timeout_s=timeout_s, body=self._body, dp_rank=self.request.dp_rank
        ) as response:
            if response.content_type == "text/event-stream":
                async for data in response.content.iter_any():
                    complete = self._feed_stream(data) or complete
                    if self.on_data is not None:
                        self.on_data()
            else:  # The engine did not stream this response.
                self._messages.append(await response.read())
                self._http.num_messages += 1
                complete = True
        fields = self._fields()
        if "error" in fields:
            raise fields["error"]
        result = self._result(fields)
        if not complete and result.finish_reason == "broken":
            raise EngineUnreachable(f"{self._http.base_url}{self._path}: the answer broke off")
        wants_experts = self.request.routed_experts_from is not None
        if wants_experts and result.routed_experts is None and result.finish_reason in ("stop", "length"):
            raise RequestRefused(
                f"{self._http.base_url}: did not return the routed experts of every token, which "
                "executor.trainer.routing_replay needs; start it with --enable-return-routed-experts",
                200,
            )
        return result

    def so_far(self) -> GenerateResult:
        """Return the output received so far, with `finish_reason` set to `broken` if it is incomplete."""
        fields = self._fields()
        fields.pop("error", None)
        return self._result(fields)

    def _result(self, fields: dict[str, Any]) -> GenerateResult:
        return GenerateResult(
            submitted_at=self.submitted_at,
            first_token_at=self.first_token_at,
            ended_at=self._now(),
            **fields,
        )

    def _fields(self) -> dict[str, Any]:
        if not self._messages:
            return {}
        fields, request = read_messages(self._messages, self._http.base_url), self.request
        experts, first = fields.pop("routed_experts", None), request.routed_experts_from
        num_inputs = len(request.token_ids) + len(fields["token_ids"]) - 1
        if experts is not None and first is not None and len(experts) == num_inputs - first:
            fields["routed_experts"] = experts
        return fields

    def _feed_stream(self, data: bytes) -> bool:
        """Split incoming bytes into SSE messages, store them, and return whether `[DONE]` arrived."""
        rest = self._rest
        rest += data
        done = False
        while (end := rest.find(b"\n\n")) >= 0:
            message = bytes(rest[:end])
            del rest[: end + 2]
            if not message or message.startswith(_NO_DATA):
                continue
            message = message.removeprefix(_DATA)
            if message == _DONE:
                done = True
                continue
            if not self._messages:
                self.first_token_at = self._now()
            self._messages.append(message)
            self._http.num_messages += 1
        return done


_GENERATE = GENERATE.path
_COMPLETIONS = "/v1/completions"
_TRIAL = GenerateRequest("route-trial", (0,), 3, temperature=0.0, ignore_eos=True)
_TRIAL_TIMEOUT_S = 300.0
"""A long timeout, because an engine's first request with log-probs compiles kernels."""
_HEALTH_TIMEOUT_S = 10.0
_CALL_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class ModelInfo:
    """The model and limits that an engine reports.

    Attributes:
        cache: None if not reported.
        num_ranks: The number of data-parallel ranks.
    """

    name: str
    max_model_len: int
    cache: CacheReport | None
    num_ranks: int = 1


class EngineClient:
    """An HTTP client for the vLLM engine at `base_url`.

    Args:
        session: Owned by the caller, who may share it and must close it.
        keeps_memory: Whether `sleep` only pauses the engine instead of freeing its GPU memory.

    Attributes:
        fallback: The error that made `prepare` fall back from Libra's faster generation endpoint to vLLM's
            own, or "".
    """

    def __init__(
        self,
        base_url: str,
        session: aiohttp.ClientSession,
        now: Callable[[], float],
        *,
        keeps_memory: bool = False,
    ) -> None:
        self._keeps_memory = keeps_memory
        self.base_url = base_url.rstrip("/")
        self._http = EngineHttp(base_url, session)
        self._now = now
        self._features: Features | None = None
        self._model: ModelInfo | None = None
        self._transport: Transport | None = None
        self._choosing = asyncio.Lock()
        self.fallback = ""

    # Status and capabilities

    async def health(self, timeout_s: float = _HEALTH_TIMEOUT_S) -> None:
        """Raise `EngineError` unless the server and its engine process are running."""
        await self._http.read("GET", "/health", timeout_s=timeout_s)

    async def features(self) -> Features:
        """Return which optional endpoints the engine supports. The result is cached."""
        if self._features is None:
            self._features = from_openapi(await self._json("GET", "/openapi.json"))
        return self._features

    async def model_info(self) -> ModelInfo:
        """Return the engine's model name, context length and KV cache size. The result is cached."""
        if self._model is None:
            models = (await self._json("GET", "/v1/models"))["data"]
            if not models:
                raise RequestRefused(f"{self.base_url}: it serves no model", 200)
            page = await self._http.read("GET", "/metrics", timeout_s=_CALL_TIMEOUT_S)
            metrics = page.decode(errors="replace")
            self._model = ModelInfo(
                name=models[0]["id"],
                max_model_len=int(models[0].get("max_model_len") or 0),
                cache=read_cache(metrics),
                num_ranks=_num_ranks(metrics),
            )
        return self._model

    async def metrics(self, timeout_s: float = _HEALTH_TIMEOUT_S) -> EngineMetrics:
        """Fetch the engine's current metrics."""
        text = await self._http.read("GET", "/metrics", timeout_s=timeout_s)
        return read_metrics(text.decode(errors="replace"))

    # Generation

    @property
    def num_messages(self) -> int:
        """The number of stream messages received across all requests."""
        return self._http.num_messages

    async def prepare(self) -> ModelInfo:
        """Fetch the engine's features and model info, and choose a generation endpoint. Call this before `open`."""
        features, model = await self.features(), await self.model_info()
        async with self._choosing:
            if self._transport is None:
                fits = features.token_route and await self._try_token_route()
                self._transport = BATCHED if fits else stock_transport(features, model.name)
        return model

    async def _try_token_route(self) -> bool:
        """Return whether Libra's custom generation endpoint, which relies on vLLM internals, passes a test."""
        request = _new_trial()
        try:
            result = await self._open(BATCHED, request).run(_TRIAL_TIMEOUT_S)
        except RequestRefused as error:
            self.fallback = str(error)
        else:
            if (len(result.token_ids), result.finish_reason) != (request.max_tokens, "length"):
                self.fallback = (
                    f"{self.base_url}{BATCHED.path}: gave {len(result.token_ids)} of {request.max_tokens} tokens "
                    f"and ended with {result.finish_reason}"
                )
        return not self.fallback

    def _open(self, transport: Transport, request: GenerateRequest) -> Generation:
        return Generation(self._http, transport.path, transport.body(request), request, self._now)

    def open(self, request: GenerateRequest) -> Generation:
        """Create a generation request, which is sent by calling its `run`. Requires `prepare`."""
        if self._transport is None:
            raise RuntimeError("prepare() comes before open()")
        return self._open(self._transport, request)

    def open_trial(self, dp_rank: int | None) -> Generation:
        """Create an unsent three-token test request that any healthy engine can complete."""
        return self.open(replace(_new_trial(), dp_rank=dp_rank))

    async def generate(self, request: GenerateRequest, timeout_s: float | None = None) -> GenerateResult:
        """Run a generation request to completion.

        May raise `PromptTooLong`, `RequestRefused`, `EngineUnreachable` or `EngineTimeout`.
        """
        await self.prepare()
        return await self.open(request).run(timeout_s)

    async def abort(self, request_id: str) -> None:
        """Abort a request, so that its `generate` call returns the tokens so far with finish reason `abort`.

        This has no effect if the request has ended or has not reached the engine yet. Retry in the latter
        case.
        """
        features = await self.features()
        transport = self._transport or stock_transport(features, "")
        body = {"request_ids": [transport.engine_id.format(request_id)]}
        if features.generate and features.abort:
            await self._http.read(
                "POST", "/inference/v1/abort_requests", timeout_s=_CALL_TIMEOUT_S, body=body
            )
            return
        features.need(self.base_url, "abort_any")
        await self._http.read("POST", "/abort_requests", timeout_s=_CALL_TIMEOUT_S, body=body)

    async def parse_call(self, request: ParseRequest) -> ParsedCall | None:
        """Return the first tool call that the engine's parser finds, or None if there is no call or no parser.

        Raises `EngineError` on failure.
        """
        await self._need("derender")
        return first_call(await self._json("POST", DERENDER, derender_body(request)), self.base_url)

    async def score(
        self, token_ids: Sequence[int], request_id: str = "score", dp_rank: int | None = None
    ) -> list[float]:
        """Return the log-prob of each token after the first, under the engine's current weights."""
        if (await self.features()).generate:
            path, body = _GENERATE, score_body(token_ids, request_id)
        else:
            name = (await self.model_info()).name
            path, body = _COMPLETIONS, score_completions_body(token_ids, request_id, name)
        answer = await self._http.json("POST", path, timeout_s=_CALL_TIMEOUT_S, body=body, dp_rank=dp_rank)
        return read_scores(answer, token_ids)

    # Weights

    async def pause(
        self, mode: Literal["keep", "wait", "abort"] = "keep", timeout_s: float | None = None
    ) -> None:
        """Pause generation on the engine.

        Args:
            mode: `keep` freezes running requests until `resume`, `wait` lets them finish, and `abort` ends
                them.
        """
        await self._need("pause")
        params = {"mode": mode, "clear_cache": "false"}
        await self._http.read("POST", "/pause", timeout_s=timeout_s, params=params)

    async def resume(self) -> None:
        """Resume generation after `pause`."""
        await self._need("pause")
        await self._http.read("POST", "/resume", timeout_s=_CALL_TIMEOUT_S)

    async def sleep(self) -> None:
        """Discard the engine's weights and KV cache to free their GPU memory.

        On CPU, or if the client was created with `keeps_memory`, only pause the engine and clear its prefix
        cache.
        """
        if self._keeps_memory:
            await self._need("pause")
            await self._http.read(
                "POST", "/pause", timeout_s=None, params={"mode": "abort", "clear_cache": "true"}
            )
            return
        await self._need("sleep")
        await self._http.read("POST", "/sleep", timeout_s=None, params={"level": "2"})

    async def wake(self, part: Literal["weights", "kv_cache"]) -> None:
        """Reallocate a sleeping engine's weights or KV cache, uninitialized. Serving resumes once it has both."""
        if not self._keeps_memory:
            await self._http.read("POST", "/wake_up", timeout_s=None, params={"tags": part})
        elif part == "kv_cache":
            await self.resume()

    async def call_workers(self, method: str, **arguments: str) -> str:
        """Call a method of Libra's worker extension on every worker, and return the first error, or ""."""
        await self._need("reload")
        body = {"method": method, "kwargs": arguments}
        results = (await self._json("POST", "/collective_rpc", body, None))["results"]
        return next((result["error"] for result in results if result), "")

    async def reload_from_disk(self, path: str) -> None:
        """Load weights from a Hugging Face folder that the engine's host can read. Pause the engine first."""
        await self._need("reload")
        body = {"method": "reload_weights", "kwargs": {"weights_path": path}}
        await self._http.read("POST", "/collective_rpc", timeout_s=None, body=body)

    async def init_weight_transfer(
        self,
        master_address: str,
        master_port: int,
        rank_offset: int,
        world_size: int,
        more: Mapping[str, object] | None = None,
    ) -> None:
        """Make the engine join the trainer's process group for weight sync, and wait for all ranks.

        The trainer is rank 0. `more` contains extra request fields.
        """
        await self._need("transfer")
        info = {
            "master_address": master_address,
            "master_port": master_port,
            "rank_offset": rank_offset,
            "world_size": world_size,
            **(more or {}),
        }
        await self._json("POST", "/init_weight_transfer_engine", {"init_info": info}, timeout_s=None)

    async def receive_weights(
        self,
        names: Sequence[str],
        dtypes: Sequence[str],
        shapes: Sequence[Sequence[int]],
        version: int,
        more: Mapping[str, object] | None = None,
    ) -> None:
        """Receive the trainer's concurrent weight broadcast, in the order of `names`, and tag it as `version`.

        Pause the engine first. `dtypes` are torch dtype names, such as `float32`.
        """
        await self._need("transfer")
        info = {
            "names": list(names),
            "dtype_names": list(dtypes),
            "shapes": [list(shape) for shape in shapes],
            **(more or {}),
        }
        await self._json("POST", "/start_weight_update", None, timeout_s=None)
        await self._json("POST", "/update_weights", {"update_info": info}, timeout_s=None)
        await self._json("POST", "/finish_weight_update", {"weight_version": str(version)}, timeout_s=None)

    async def set_version(self, version: int) -> None:
        """Set the weight version that the engine attaches to subsequently generated tokens."""
        await self._need("weight_versions")
        await self._json("POST", "/update_weight_version", {"new_version": str(version)})

    async def version(self) -> int:
        """Return the engine's weight version, or -1 if none is set."""
        await self._need("weight_versions")
        return read_version((await self._json("GET", "/weight_info"))["weight_version"])

    async def reset_prefix_cache(self) -> None:
        """Clear the prefix cache, including offloaded KV. Running requests are recomputed."""
        await self._need("reset_cache")
        params = {"reset_running_requests": "true", "reset_external": "true"}
        answer = await self._json("POST", "/reset_prefix_cache", params=params)
        if isinstance(answer, dict) and answer.get("success") is False:
            raise RequestRefused(f"{self.base_url}: its prefix cache is in use and was not reset", 200)

    # Helpers

    async def _need(self, *names: str) -> None:
        (await self.features()).need(self.base_url, *names)

    async def _json(
        self,
        method: str,
        path: str,
        body: Any = None,
        timeout_s: float | None = _CALL_TIMEOUT_S,
        params: dict[str, str] | None = None,
    ) -> Any:
        return await self._http.json(method, path, timeout_s=timeout_s, body=body, params=params)


def _new_trial() -> GenerateRequest:
    return replace(_TRIAL, request_id=f"{_TRIAL.request_id}-{uuid.uuid4().hex}")


def _payload(body: Any) -> aiohttp.Payload | None:
    """Encode a JSON body with `to_json`, which is four times as fast as `json.dumps` on long token lists."""
    if body is None:
        return None
    try:
        data = to_json(body)
    except PydanticSerializationError:  # A lone surrogate is not valid UTF-8 and must be escaped.
        data = json.dumps(body).encode()
    return aiohttp.BytesPayload(data, content_type="application/json")


async def is_up(client: EngineClient) -> bool:
    """Return whether the engine passes a health check."""
    try:
        await client.health(_HEALTH_TIMEOUT_S)
    except EngineError:
        return False
    return True
