"""The messages between an agent loop worker and the driver, and the worker's end of that link.

Ray may reorder calls, so a link has one call in flight, which carries all that has happened since the last one. That
keeps a worker's reports in order, and makes a burst of requests cheap. No call waits in the driver: a link asks again
while the policy holds one of its turns. So a call that takes long means that the driver hangs.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypeAlias

Key: TypeAlias = tuple[str, int]
"""A sample: verl's id of its group, and its index there."""
_HELD_POLL_S: Final = 0.02
_IDLE_POLL_S: Final = 0.5
"""The driver has no clock of its own, so its timers and the engines' counters need calls too."""
_NUM_WAITS: Final = 60
"""A time limit is counted in so many waits. However long the worker's own code blocks it, that is one of them."""


class GroupArrived(NamedTuple):
    """verl has submitted a prompt. version: of the weights that serve now."""

    uid: str
    prompt_id: int
    size: int
    version: int


class Called(NamedTuple):
    """A sample's next turn waits for a route, unless verl has sent it to `server` by itself."""

    key: Key
    prompt_tokens: int
    server: str = ""


class Answered(NamedTuple):
    """A request has ended. After `paused` and `server_left`, the rest of its turn waits for a route.

    After `failed`, which includes a cancellation, nothing more is reported of the sample.
    next_server: where verl has sent that rest by itself.
    """

    key: Key
    outcome: Literal["finished", "paused", "server_left", "failed"]
    output_tokens: int = 0
    cached_tokens: int = 0
    version: int = 0
    next_server: str = ""


class Ended(NamedTuple):
    """A sample's agent loop has ended. reward: nan if there is none."""

    key: Key
    reward: float


class Route(NamedTuple):
    """Where a request goes. max_tokens: 0 for the whole turn."""

    server: str
    max_tokens: int
    priority: int


Message: TypeAlias = GroupArrived | Called | Answered | Ended
Reply: TypeAlias = list[tuple[Key, Route]] | None
"""The routes that the policy has chosen for a worker since its last call; None once routing has fallen back."""


class Link:
    """exchange: calls the driver. on_failure: is told why, if such a call fails or takes `timeout_s`."""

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
        """Send a message without waiting."""
        if self.is_open:
            self._outbox.append(message)
            self._has_mail.set()
            self._task = self._task or asyncio.create_task(self._run())

    def fail(self, reason: str) -> None:
        """Close the link for good, and say why."""
        if self.is_open:
            self.is_open = False
            self._on_failure(reason)

    async def ask(self, message: Called | Answered) -> Route | None:
        """Send a message, and wait for its sample's route. None leaves the request to verl's own routing."""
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
        reply = await self._in_time(asyncio.ensure_future(self._exchange(messages)))
        for key, route in reply or ():
            self._deliver(key, route)
        return reply is not None

    async def _in_time(self, call: asyncio.Future[Reply]) -> Reply:
        try:
            for _ in range(_NUM_WAITS):
                await asyncio.wait([call], timeout=self._timeout_s / _NUM_WAITS)
                if call.done():
                    return call.result()
            raise TimeoutError
        finally:
            call.cancel()

    def _deliver(self, key: Key, route: Route | None) -> None:
        if (waiting := self._waiting.get(key)) is not None and not waiting.done():
            waiting.set_result(route)
