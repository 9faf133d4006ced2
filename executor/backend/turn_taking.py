"""Mutual exclusion between train steps and direct weight transfers, which both need all trainer ranks."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager


class TrainerTurns:
    """A lock between train steps and weight transfers that gives transfers priority.

    Transfers requested during a step run before the next step. An engine keeps serving while it waits.
    """

    def __init__(self) -> None:
        self._transfers: set[object] = set()
        self._no_transfer, self._no_step = asyncio.Event(), asyncio.Event()
        self._no_step.set()

    async def begin_transfer(self) -> Callable[[], None]:
        """Wait for the current train step, and block new steps until the returned function is called."""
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
        """Wait for pending weight transfers, then block new ones for the duration of a train step.

        Args:
            settle: Waits until all weight loads that the controller has issued have requested the lock.
        """
        await settle()
        while self._transfers:
            await self._no_transfer.wait()
            await settle()
        self._no_step.clear()
        try:
            yield
        finally:
            self._no_step.set()
