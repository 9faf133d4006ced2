"""The HTTP client of one engine: streamed generation and control endpoints.

It exchanges token ids, never text, and picks endpoints from the engine's `features`. A failed request
raises a one-line `EngineError` that begins with the engine's address. `Generation.so_far` returns
the tokens and log-probs received, even after a failure. Timestamps use the caller's clock.
"""

import asyncio
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import aiohttp

from executor.engines.errors import EngineError, EngineUnreachable, RequestRefused
from executor.engines.http.features import (
    DERENDER,
    Features,
    ParseRequest,
    derender_body,
    first_call,
    from_openapi,
)
from executor.engines.http.metrics import CacheReport, EngineMetrics, read_cache, read_metrics, read_num_ranks
from executor.engines.http.session import EngineHttp
from executor.engines.http.wire import (
    BATCHED,
    GENERATE,
    GenerateRequest,
    GenerateResult,
    Transport,
    read_messages,
    read_scores,
    read_version,
    score_body,
    score_completions_body,
    stock_transport,
)
from executor.tasks.environments.base import ParsedCall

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
                num_ranks=read_num_ranks(metrics),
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
            path, body = GENERATE.path, score_body(token_ids, request_id)
        else:
            name = (await self.model_info()).name
            path, body = "/v1/completions", score_completions_body(token_ids, request_id, name)
        answer = await self._http.json("POST", path, timeout_s=_CALL_TIMEOUT_S, body=body, dp_rank=dp_rank)
        return read_scores(answer, token_ids)

    # Weights

    async def pause(self) -> None:
        """Pause generation on the engine, which freezes running requests until `resume`."""
        await self._need("pause")
        params = {"mode": "keep", "clear_cache": "false"}
        await self._http.read("POST", "/pause", timeout_s=None, params=params)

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


async def is_up(client: EngineClient) -> bool:
    """Return whether the engine passes a health check."""
    try:
        await client.health(_HEALTH_TIMEOUT_S)
    except EngineError:
        return False
    return True
