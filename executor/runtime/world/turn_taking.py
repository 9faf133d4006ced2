"""Train steps and direct weight transfers take turns, because both need all of the trainer's ranks."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager


class TrainerTurns:
    """Transfers go first, also those that asked during the last step. An engine keeps serving while it waits."""

    def __init__(self) -> None:
        self._transfers: set[object] = set()
        self._no_transfer, self._no_step = asyncio.Event(), asyncio.Event()
        self._no_step.set()

    async def begin_transfer(self) -> Callable[[], None]:
        """Wait for the end of the step in flight. No other begins until the result is called."""
        token = object()

        def end() -> None:
            self._transfers.discard(token)
            if not self._transfers:
                self._no_transfer.set()

        self._transfers.add(token)
        self._no_transfer.clear()
        try:
            await self._no_step.wait()
        except BaseException:
            end()
            raise
        return end

    @asynccontextmanager
    async def step(self, settle: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
        """settle: returns when the loads that the controller has decided on so far have asked for their turn."""
        await settle()
        while self._transfers:
            await self._no_transfer.wait()
            await settle()
        self._no_step.clear()
        try:
            yield
        finally:
            self._no_step.set()
