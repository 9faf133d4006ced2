"""The messages between a verl agent loop worker and Libra's driver, and the worker's connection.

Ray may reorder calls, so each connection has only one call in flight, which carries all messages queued since
the previous call. This keeps messages in order and makes bursts cheap.

The driver always replies at once, and the worker polls for routing decisions that are still pending. A slow
call therefore means that the driver is hung.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypeAlias

Key: TypeAlias = tuple[str, int]
"""A sample's identifier: verl's group ID and the index within the group."""
_HELD_POLL_S: Final = 0.02
_IDLE_POLL_S: Final = 0.5
"""The polling interval when no turn is waiting. The driver has no event loop, so it needs calls to fire timers
and process engine metrics.
"""
_NUM_TIMEOUT_SLICES: Final = 60
"""The number of slices in a timeout, so that a blocked event loop in the worker uses up only one."""


class GroupArrived(NamedTuple):
    """A message that verl has submitted a prompt. `version` is the weight version being served."""

    uid: str
    prompt_id: int
    size: int
    version: int


class Called(NamedTuple):
    """A message that a sample's agent loop has called the LLM.

    If `server` is set, verl has already sent the request there. Otherwise the request awaits a routing
    decision.
    """

    key: Key
    prompt_tokens: int
    server: str = ""


class Answered(NamedTuple):
    """A message that a generation request, which may cover only part of a turn, has ended.

    Attributes:
        outcome: `paused` (stopped early) and `server_left` (server removed) mean that the rest of the turn
            needs a new request. After `failed`, which includes cancellation, the sample sends no more
            messages.
        next_server: The server to which verl itself sent the rest of the turn, if any.
    """

    key: Key
    outcome: Literal["finished", "paused", "server_left", "failed"]
    output_tokens: int = 0
    cached_tokens: int = 0
    version: int = 0
    next_server: str = ""


class Ended(NamedTuple):
    """A message that a sample's agent loop has finished. `reward` is NaN if there is none."""

    key: Key
    reward: float


class Route(NamedTuple):
    """A routing decision for one request. A `max_tokens` of 0 means generating the whole turn."""

    server: str
    max_tokens: int
    priority: int


Message: TypeAlias = GroupArrived | Called | Answered | Ended
Reply: TypeAlias = list[tuple[Key, Route]] | None
"""A worker's new routing decisions since its last call, or None once routing has fallen back to verl."""


class Link:
    """A verl worker's connection to Libra's driver, which batches messages and keeps them in order.

    Args:
        exchange: Makes one call to the driver.
        on_failure: Called with the reason if a call fails or exceeds `timeout_s`.
    """

    def __init__(
        self,
        exchange: Callable[[list[Message]], Awaitable[Reply]],
        timeout_s: float,
        on_failure: Callable[[str], None],
    ) -> None:
        self._exchange, self._timeout_s, self._on_failure = exchange, timeout_s, on_failure
        self._outbox: list[Message] = []
        self._waiting: dict[Key, asyncio.Future[Route | None]] = {}
        self._has_mail = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.is_open = True

    def tell(self, message: Message) -> None:
        """Queue a message for the driver without waiting for a reply."""
        if self.is_open:
            self._outbox.append(message)
            self._has_mail.set()
            self._task = self._task or asyncio.create_task(self._run())

    def fail(self, reason: str) -> None:
        """Close the connection permanently and pass `reason` to `on_failure`."""
        if self.is_open:
            self.is_open = False
            self._on_failure(reason)

    async def ask(self, message: Called | Answered) -> Route | None:
        """Send a message and wait for the sample's routing decision. None means that verl should route it."""
        if not self.is_open:
            return None
        route = self._waiting[message.key] = asyncio.get_running_loop().create_future()
        self.tell(message)
        try:
            return await route
        finally:
            del self._waiting[message.key]

    async def _run(self) -> None:
        try:
            while self.is_open and await self._exchange_once():
                with suppress(TimeoutError):
                    async with asyncio.timeout(_HELD_POLL_S if self._waiting else _IDLE_POLL_S):
                        await self._has_mail.wait()
        except TimeoutError:
            self.fail(f"the policy did not return within {self._timeout_s:g} s")
        except Exception as error:
            self.fail(f"Libra's driver failed ({type(error).__name__})")
        finally:
            self.is_open = False
            self._outbox.clear()
            for key in self._waiting:
                self._deliver(key, None)

    async def _exchange_once(self) -> bool:
        messages, self._outbox = self._outbox, []
        self._has_mail.clear()
        reply = await self._await_with_timeout(asyncio.ensure_future(self._exchange(messages)))
        for key, route in reply or ():
            self._deliver(key, route)
        return reply is not None

    async def _await_with_timeout(self, call: asyncio.Future[Reply]) -> Reply:
        try:
            for _ in range(_NUM_TIMEOUT_SLICES):
                await asyncio.wait([call], timeout=self._timeout_s / _NUM_TIMEOUT_SLICES)
                if call.done():
                    return call.result()
            raise TimeoutError
        finally:
            call.cancel()

    def _deliver(self, key: Key, route: Route | None) -> None:
        if (waiting := self._waiting.get(key)) is not None and not waiting.done():
            waiting.set_result(route)
