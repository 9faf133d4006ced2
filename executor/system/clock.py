"""The run's wall clock, the controller's timers, and heartbeat timeouts that discount the driver's own stalls."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from libra.core import events as ev
from libra.core.actions import SetTimer
from libra.core.ids import ActionId, FailureKind
from libra.core.ports import Emit


class WallClock:
    """Seconds since the run began, never going back. monotonic: the clock to read; by default the machine's."""

    def __init__(self, monotonic: Callable[[], float] | None = None) -> None:
        self._monotonic = monotonic or time.monotonic
        self._zero = self._monotonic()

    def restart(self) -> None:
        """The run begins now; what came before was its start-up."""
        self._zero = self._monotonic()

    def now_s(self) -> float:
        """Seconds since the run began."""
        return self._monotonic() - self._zero


class SystemClock:
    """This machine's clocks, for what is older than the run or outside of it."""

    def monotonic_s(self) -> float:
        """Never goes back, and stands with no date."""
        return time.monotonic()

    def unix_s(self) -> float:
        """The date, which may jump."""
        return time.time()


class WallClockPort:
    """The `ClockPort` of a real run."""

    def __init__(self, clock: WallClock, emit: Emit) -> None:
        self._clock = clock
        self._emit = emit

    def set_timer(self, action_id: ActionId, action: SetTimer) -> None:
        """See `ClockPort`. A time that passed while the action was on its way fires at once."""
        delay_s = action.at_s - self._clock.now_s()
        if delay_s < -60.0:
            self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, "that time has passed"))
            return
        loop = asyncio.get_running_loop()
        loop.call_later(max(0.0, delay_s), self._emit, ev.TimerFired(action_id, action.key))


_SLICES: Final = 10
_T = TypeVar("_T")


async def unless_silent(answer: Coroutine[Any, Any, _T], silence_s: float) -> _T:
    """The answer, or TimeoutError after `silence_s` seconds.

    The time is waited for in slices, so that a loop which a file system blocked, or a job that was suspended, uses up
    one of them and not all.
    """
    task = asyncio.ensure_future(answer)
    try:
        for _ in range(_SLICES):
            await asyncio.wait({task}, timeout=silence_s / _SLICES)
            if task.done():
                return task.result()
        raise TimeoutError
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
