"""Clocks, timers, heartbeat timeouts that tolerate stalls, and helpers for awaiting coroutines."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from typing import Any, Final

from libra.core import events as ev
from libra.core.actions import SetTimer
from libra.core.ids import ActionId, FailureKind
from libra.core.ports import Emit


class WallClock:
    """A monotonic clock that measures seconds since the run started.

    Args:
        monotonic: The time source, by default `time.monotonic`.
    """

    def __init__(self, monotonic: Callable[[], float] | None = None) -> None:
        self._monotonic = monotonic or time.monotonic
        self._zero = self._monotonic()

    def restart(self) -> None:
        """Reset the clock to zero, so that startup time is not counted."""
        self._zero = self._monotonic()

    def now_s(self) -> float:
        """Return the seconds since the run started."""
        return self._monotonic() - self._zero


class SystemClock:
    """The machine's clocks, for times before or outside the run."""

    def monotonic_s(self) -> float:
        """Return monotonic time in seconds, from an arbitrary origin."""
        return time.monotonic()

    def unix_s(self) -> float:
        """Return the Unix time in seconds, which may jump."""
        return time.time()


class WallClockPort:
    """Runs the controller's timers on the asyncio event loop, as the `ClockPort` of a real run."""

    def __init__(self, clock: WallClock, emit: Emit) -> None:
        self._clock = clock
        self._emit = emit

    def set_timer(self, action_id: ActionId, action: SetTimer) -> None:
        """Schedule a `TimerFired` event for the time `action.at_s`.

        If that time has passed, the timer fires immediately. If it passed over 60 s ago, `ActionFailed` is
        emitted instead.
        """
        delay_s = action.at_s - self._clock.now_s()
        if delay_s < -60.0:
            self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, "that time has passed"))
            return
        loop = asyncio.get_running_loop()
        loop.call_later(max(0.0, delay_s), self._emit, ev.TimerFired(action_id, action.key))


_SLICES: Final = 10


async def cancel_all(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks and wait for them to end, ignoring their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def unless_silent[T](answer: Coroutine[Any, Any, T], silence_s: float) -> T:
    """Await `answer` and return its result, or raise TimeoutError after `silence_s` seconds.

    The timeout is split into ten consecutive waits. A stall of this process, such as a blocked event loop or
    a suspended job, therefore uses up only one of them.
    """
    task = asyncio.ensure_future(answer)
    try:
        for _ in range(_SLICES):
            await asyncio.wait({task}, timeout=silence_s / _SLICES)
            if task.done():
                return task.result()
        raise TimeoutError
    finally:
        await cancel_all([task])


async def together(*awaitables: Awaitable[object]) -> None:
    """Run awaitables concurrently. On the first failure, cancel the rest and raise the error."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_all(tasks)


async def await_all[AnswerT](calls: Iterable[Awaitable[AnswerT]]) -> list[AnswerT]:
    """Await all calls concurrently and return their results, raising the first error only after all end."""
    answers: list[AnswerT] = []
    for each in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(each, BaseException):
            raise each
        answers.append(each)
    return answers


async def unless_set[AnswerT](event: asyncio.Event, work: Awaitable[AnswerT]) -> AnswerT | None:
    """Await `work` and return its result, or cancel it and return None as soon as `event` is set."""
    working, waiting = asyncio.ensure_future(work), asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait([working, waiting], return_when=asyncio.FIRST_COMPLETED)
        return working.result() if working.done() else None
    finally:
        working.cancel()
        waiting.cancel()
