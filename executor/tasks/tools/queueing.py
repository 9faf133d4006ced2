"""Time limits that count work and not the wait for a free slot, and the measure of that wait.

A queue is as long as the run is busy, which says nothing about an episode. The wait is still bounded, because the
holder of each slot has a time limit of its own.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal, Self

_LIMITS: ContextVar[tuple["WorkLimit", ...]] = ContextVar("work_limits", default=())
_WAITS: ContextVar["SlotWaits | None"] = ContextVar("slot_waits", default=None)


class WorkLimit:
    """Like `asyncio.timeout`, but its clock stands still inside `queued`."""

    def __init__(self, limit_s: float) -> None:
        self._timeout = asyncio.timeout(limit_s)
        self._left_s = limit_s
        self._num_waits = 0
        self._is_open = False

    async def __aenter__(self) -> Self:
        await self._timeout.__aenter__()
        self._is_open, self._token = True, _LIMITS.set((*_LIMITS.get(), self))
        return self

    async def __aexit__(self, *error: Any) -> None:
        self._is_open = False
        _LIMITS.reset(self._token)
        await self._timeout.__aexit__(*error)

    def expired(self) -> bool:
        """Whether the time is up."""
        return self._timeout.expired()

    @property
    def left_s(self) -> float:
        """The time that is left; negative once it is up."""
        due_s = self._timeout.when()
        return self._left_s if due_s is None else due_s - asyncio.get_running_loop().time()

    def count_waits(self, change: int) -> None:
        """A wait begins (1) or ends (-1). Tasks started inside the limit may wait at once, and outlive it."""
        self._num_waits += change
        if not self._is_open or self.expired():
            return
        now_s, due_s = asyncio.get_running_loop().time(), self._timeout.when()
        if due_s is not None:
            self._left_s = due_s - now_s
        self._timeout.reschedule(None if self._num_waits else now_s + self._left_s)


@contextmanager
def queued() -> Iterator[None]:
    """Time spent in this block counts against no `WorkLimit`. What it waits for needs its own deadline."""
    limits = _LIMITS.get()
    for limit in limits:
        limit.count_waits(1)
    try:
        yield
    finally:
        for limit in limits:
            limit.count_waits(-1)


class SlotWaits:
    """Adds up the time in which a block, or a task that it starts, is inside `waiting_for_slot`."""

    def __init__(self) -> None:
        self._ended_s = self._since_s = 0.0
        self._num_waits = 0

    def __enter__(self) -> Self:
        self._token = _WAITS.set(self)
        return self

    def __exit__(self, *error: object) -> None:
        _WAITS.reset(self._token)

    @property
    def seconds(self) -> float:
        """The time so far. Waits that overlap count once."""
        return self._ended_s + (asyncio.get_running_loop().time() - self._since_s if self._num_waits else 0.0)

    def count_waits(self, change: int) -> None:
        """A wait begins (1) or ends (-1)."""
        self._ended_s, self._since_s = self.seconds, asyncio.get_running_loop().time()
        self._num_waits += change


@contextmanager
def waiting_for_slot() -> Iterator[None]:
    """Like `queued`, for a wait that more slots would end. The run's record keeps it apart from the work."""
    waits = _WAITS.get() or SlotWaits()
    waits.count_waits(1)
    try:
        with queued():
            yield
    finally:
        waits.count_waits(-1)


class Slots(asyncio.Semaphore):
    """A semaphore whose wait is `waiting_for_slot`."""

    async def acquire(self) -> Literal[True]:
        """Wait for a free slot."""
        if not self.locked():
            return await super().acquire()
        with waiting_for_slot():
            return await super().acquire()
