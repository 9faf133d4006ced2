"""The queue of model calls from one running agent."""

import asyncio
import secrets
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from aiohttp import web

from executor.tasks.agents.endpoint import APIS, COUNTS, Grant, json_response, local_models, path_of
from executor.tasks.agents.protocols import protocol
from executor.tasks.agents.protocols.protocol import ApiError, ChatRequest
from executor.tasks.agents.protocols.tools import Api, Json
from executor.tasks.agents.runner import AgentRunner
from executor.tasks.environments.base import Observation
from executor.tasks.environments.faults import STALLED, UNKNOWN
from libra.config.tasks.agent import AgentConfig
from libra.core.ids import Ending

_KEEP_ALIVE_S: Final = 5.0
_RETRY_HEADER: Final = "X-Stainless-Retry-Count"
"""The header in which the OpenAI and Anthropic clients send their retry count."""
_MAX_UNCONFIRMED: Final = 64
_LIMITS: Final = {
    "context_length_exceeded": "context",
    "request_too_large": "context",
    "max_calls_exceeded": "calls",
}


@dataclass(slots=True, eq=False)
class Call:
    """An agent's request to the model, and its eventual response.

    Attributes:
        prepared: What the session's `prepare` callback returned, such as the tokenized prompt.
        answer: A future for the chat completion or error.
        body, response: The request and response in the format of `api`.
        attempt: The retry count that the client last sent.
        key: The random part of the response's id, which a waiting stream sends early.
    """

    data: bytes
    request: ChatRequest
    prepared: Any
    answer: asyncio.Future[dict[str, Any] | ApiError]
    arrived_s: float
    num_clients: int = 0
    api: Api = field(default_factory=Api)
    body: Json = field(default_factory=dict)
    response: Json | None = None
    attempt: int = 0
    key: str = field(default_factory=lambda: secrets.token_hex(12))


class Session:
    """Starts an agent on one task and exposes its model calls as a queue.

    Parallel calls wait in arrival order, because the controller serves one turn per trajectory at a time. If
    a client disconnects and retries a call, the retry gets the original call's response. No response reaches
    two callers.

    Args:
        prepare: Called on each new request. It may reject the request with `ApiError`.
        count: Returns a request's prompt length, for the token counting routes.

    Attributes:
        undelivered: The calls whose response no client has received.
        last_refusal: The last rejection, cleared when a call is accepted.
        last_limit: The limit (`context` or `calls`) that caused the last rejection, if any.
        open_limit: Like `last_limit`, but cleared when a call is accepted.
        ending: `time` if the agent timed out, or `no_verdict` if it exited without a reward.
        delivered: The calls whose response the agent has received, in order.
    """

    def __init__(
        self,
        runner: AgentRunner,
        config: AgentConfig,
        row: dict[str, Any],
        prepare: Callable[[ChatRequest], Any],
        count: Callable[[ChatRequest], int] | None,
    ) -> None:
        self._count = count
        self._runner, self._config, self._prepare = runner, config, prepare
        self._loop = asyncio.get_running_loop()
        self._queue: deque[Call] = deque()
        self._apis = {path: api() for path, api in APIS.items()}
        self._withdrawn: Counter[int] = Counter()
        self._unconfirmed: dict[asyncio.BaseTransport, Call] = {}
        self.last_limit = self.open_limit = self.ending = ""
        self._changed = asyncio.Event()
        self._num_calls = 0
        self._left_s = config.timeout_s
        self.undelivered: list[Call] = []
        self.last_refusal: ApiError | None = None
        self.num_retries = 0
        self.delivered: list[Call] = []
        self._grant = Grant(self._handle, self._record_rejection)
        self._agent = asyncio.create_task(runner.run(row, self._grant), name="agent")
        self._agent.add_done_callback(self._on_exit)

    async def first_call(self) -> Call:
        """Wait for the agent's first model call, or raise `EnvironmentFailed` if it makes none."""
        if (call := await self.next_call()) is None:
            self._agent.result()
            why = "use its base_url, or set anthropic_variables: true if it reads ANTHROPIC_BASE_URL"
            why = f"its last call was refused: {self.last_refusal}" if self.last_refusal else why
            raise self._runner.failure(f"it ended without a call to the model; {why}", UNKNOWN)
        return call

    async def next_call(self) -> Call | None:
        """Wait for the agent's next model call, or return None if the agent has exited.

        A timeout also returns None if the agent has received a response and posted a reward.

        Raises:
            EnvironmentFailed: On any other timeout, or if the agent was stopped.
        """
        began_s = self._loop.time()
        try:
            async with asyncio.timeout(self._left_s):
                while not (self._queue or self._agent.done()):
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            self.ending = Ending.TIME
            if self.delivered and self._grant.reward is not None:
                return None
            why = f"it took more than timeout_s, {self._config.timeout_s:g} s"
            # A hang before the agent has received any response cannot be the model's fault.
            raise self._runner.failure(why, Ending.TIME.value if self.delivered else STALLED) from None
        self._left_s -= self._loop.time() - began_s
        if self._agent.cancelled():
            raise self._runner.failure("it was stopped")
        return self._queue.popleft() if self._queue else None

    @property
    def last_delivered(self) -> Call | None:
        """The last call whose response the agent has received."""
        return self.delivered[-1] if self.delivered else None

    def returned(self) -> float | None:
        """Return the reward that a finished agent returned or posted, or None.

        Raises:
            EnvironmentFailed: If the agent failed before it posted a reward.
        """
        if self._grant.reward is not None and not self._agent.done():
            return self._grant.reward
        if self._grant.reward is not None and (error := self._agent.exception()):
            self._runner.note_late_failure(error)
            return self._grant.reward
        return self._agent.result()

    def reward(self) -> float:
        """Return a finished agent's reward, or raise `EnvironmentFailed` if there is none."""
        if (reward := self.returned()) is None:
            self.ending = Ending.NO_VERDICT
            raise self._runner.failure("it neither returned nor posted a reward", UNKNOWN)
        return reward

    async def close(self) -> None:
        """Stop the agent and revoke its API key."""
        self._agent.cancel()
        await asyncio.wait([self._agent])

    def _on_exit(self, agent: "asyncio.Task[float | None]") -> None:
        if not agent.cancelled():
            agent.exception()  # Mark the exception as retrieved, since a dropped trajectory never reads it.
        self._queue.clear()
        self._unconfirmed.clear()
        for call in self.undelivered:
            if not call.answer.done():
                call.answer.set_result(_trajectory_ended_error())
        self._changed.set()

    async def _handle(self, http: web.BaseRequest, data: bytes) -> web.StreamResponse:
        if http.transport is not None:  # A client that reuses a connection has read the previous response.
            self._unconfirmed.pop(http.transport, None)
        if http.method == "POST" and self._count and (path := COUNTS.get(path_of(http))):
            request = _parse_for_counting(self._apis[path].to_chat(protocol.read_body(data)))
            return json_response(self._apis[path].from_count(self._count(request)))
        if http.method != "POST" or (api := self._apis.get(path_of(http))) is None:
            return local_models(http)
        count = http.headers.get(_RETRY_HEADER, "")
        attempt = int(count) if count.isdecimal() and len(count) < 9 else 0
        call = self._earlier_attempt(api, data, attempt) or self._accept(api, data)
        call.num_clients, call.attempt = call.num_clients + 1, attempt
        try:
            return await self._send_response(http, call)
        finally:
            call.num_clients -= 1
            if call in self._queue:
                self._queue.remove(call)
                self.undelivered.remove(call)
                self._num_calls -= call.request.n
                self._withdrawn[hash(data)] += 1

    def _earlier_attempt(self, api: Api, data: bytes, attempt: int) -> Call | None:
        """Return the identical earlier call whose client disconnected, or None if this is a new call."""

        def is_same(call: Call) -> bool:
            return not call.num_clients and call.api is api and call.data == data

        found = next(filter(is_same, self.undelivered), None)
        if found is None and self._withdrawn and self._withdrawn[hash(data)]:
            self._withdrawn[hash(data)] -= 1  # That attempt disconnected while queued, so it has no response.
        elif found is None and attempt:  # The client may have timed out while its response was being written.
            for transport, call in reversed(self._unconfirmed.items()):
                if transport.is_closing() and call.attempt < attempt and is_same(call):
                    found = self._unconfirmed.pop(transport)
                    break
        self.num_retries += found is not None
        return found

    def _accept(self, api: Api, data: bytes) -> Call:
        if self._agent.done():
            raise _trajectory_ended_error()
        try:
            body = protocol.read_body(data)
            request = protocol.read_served(
                api.to_chat(body), self.last_delivered and self.last_delivered.request
            )
            if self._num_calls + request.n > self._config.max_calls:
                raise ApiError(
                    f"This trajectory has made {self._num_calls} of its {self._config.max_calls} calls (max_calls), "
                    f"and this request needs {request.n} more.",
                    code="max_calls_exceeded",
                )
            prepared, answer = self._prepare(request), self._loop.create_future()
        except ApiError as error:
            self._record_rejection(error)
            raise
        call = Call(data, request, prepared, answer, self._loop.time(), api=api, body=body)
        self.last_refusal, self.open_limit = None, ""
        self._num_calls += request.n
        self._queue.append(call)
        self.undelivered.append(call)
        self._changed.set()
        return call

    def _record_rejection(self, error: ApiError) -> None:
        self.last_refusal, self.open_limit = error, _LIMITS.get(error.code or "", "")
        self.last_limit = self.open_limit

    async def _send_response(self, http: web.BaseRequest, call: Call) -> web.StreamResponse:
        """Wait for a call's result and send it as the HTTP response.

        Even a streamed response is sent all at once, since a turn may be paused or migrated before it
        completes.
        """
        if not call.body.get("stream"):
            await asyncio.shield(call.answer)
            if isinstance(answer := call.answer.result(), ApiError):
                raise answer
            self._note_delivery(http, call)
            return json_response(_response_to(call, answer))
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        num_sent = 0
        try:
            await response.prepare(http)
            while not (await asyncio.wait([call.answer], timeout=_KEEP_ALIVE_S))[0]:
                await response.write(call.api.waiting_event(call.body, call.key, num_sent))
                num_sent += 1
            if isinstance(answer := call.answer.result(), ApiError):
                await response.write(call.api.error_event(answer))
            else:
                await response.write(call.api.stream(call.body, _response_to(call, answer), num_sent))
                self._note_delivery(http, call)
        except ConnectionError:
            pass
        return response

    def _note_delivery(self, http: web.BaseRequest, call: Call) -> None:
        if http.transport is None or http.transport.is_closing():
            return
        self._unconfirmed[http.transport] = call
        if len(self._unconfirmed) > _MAX_UNCONFIRMED:
            del self._unconfirmed[next(iter(self._unconfirmed))]
        if call in self.undelivered:
            self.undelivered.remove(call)
            self.delivered.append(call)


def _parse_for_counting(chat: Json) -> ChatRequest:
    """Parse a chat request for token counting.

    This also accepts histories that the model could not continue, such as one that ends in a tool call.
    """
    messages = chat["messages"]
    if len(messages) < 2 or messages[-1].get("tool_calls"):
        chat["continue_final_message"] = False
    return protocol.read_served(chat)


def _response_to(call: Call, completion: Json) -> Json:
    """Translate a completion to the call's API format, caching it so that a retry gets the same ids."""
    if call.response is None:
        named = completion | {"id": f"chatcmpl-{call.key}"}
        call.response = call.api.from_chat(call.body, call.request.body, named)
    return call.response


def _trajectory_ended_error() -> ApiError:
    return ApiError("This trajectory has ended, and its key has expired.", status=401, code="invalid_api_key")


@dataclass(frozen=True, slots=True)
class StartedAgent:
    """An agent paused at its first model call, so that preflight checks can inspect its prompt.

    The `check` command runs the agent no further than this call.
    """

    first_prompt: Observation
    close: Callable[[], Any]
