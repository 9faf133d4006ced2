"""Measures time spent queued behind concurrency limits, as for a free sandbox, and excludes it from timeouts.

Queueing time reflects the run's load, not the episode. It is still bounded, because each slot's holder has
its own timeout.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal, Self

_LIMITS: ContextVar[tuple["WorkLimit", ...]] = ContextVar("work_limits", default=())
_WAITS: ContextVar["SlotWaits | None"] = ContextVar("slot_waits", default=None)


class WorkLimit:
    """An `asyncio.timeout` that counts only working time, by pausing inside `with queued()` blocks."""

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
        """Return whether the timeout has expired."""
        return self._timeout.expired()

    @property
    def left_s(self) -> float:
        """The seconds remaining until the timeout, negative once it has expired."""
        due_s = self._timeout.when()
        return self._left_s if due_s is None else due_s - asyncio.get_running_loop().time()

    def count_waits(self, change: int) -> None:
        """Record that a wait in a queue starts (+1) or ends (-1). The timeout pauses while any is active.

        Waits may overlap, or continue after the timeout's block has exited, because child tasks wait too.
        """
        self._num_waits += change
        if not self._is_open or self.expired():
            return
        now_s, due_s = asyncio.get_running_loop().time(), self._timeout.when()
        if due_s is not None:
            self._left_s = due_s - now_s
        self._timeout.reschedule(None if self._num_waits else now_s + self._left_s)


@contextmanager
def queued() -> Iterator[None]:
    """Pause all enclosing `WorkLimit` timeouts while this block waits in a queue.

    Nothing else bounds the wait, so whatever the block waits for needs its own deadline.
    """
    limits = _LIMITS.get()
    for limit in limits:
        limit.count_waits(1)
    try:
        yield
    finally:
        for limit in limits:
            limit.count_waits(-1)


class SlotWaits:
    """A context manager that measures how long its block and child tasks queue for concurrency slots.

    Only time inside `waiting_for_slot` blocks counts.
    """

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
        """The total time spent waiting so far. Overlapping waits count once."""
        return self._ended_s + (asyncio.get_running_loop().time() - self._since_s if self._num_waits else 0.0)

    def count_waits(self, change: int) -> None:
        """Record that a wait for a concurrency slot starts (+1) or ends (-1)."""
        self._ended_s, self._since_s = self.seconds, asyncio.get_running_loop().time()
        self._num_waits += change


@contextmanager
def waiting_for_slot() -> Iterator[None]:
    """Count this block as queueing time, and pause the enclosing `WorkLimit` timeouts.

    Use it for waits that a higher concurrency limit would remove, such as for a free sandbox. The run record
    reports them separately from work.
    """
    waits = _WAITS.get() or SlotWaits()
    waits.count_waits(1)
    try:
        with queued():
            yield
    finally:
        waits.count_waits(-1)


class Slots(asyncio.Semaphore):
    """A semaphore whose waits are measured as queueing and do not count against `WorkLimit` timeouts."""

    async def acquire(self) -> Literal[True]:
        """Wait until the concurrency limit admits the caller, and count the wait as queueing."""
        if not self.locked():
            return await super().acquire()
        with waiting_for_slot():
            return await super().acquire()
