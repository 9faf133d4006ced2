"""Time limits for an environment's code.

Synchronous code stalls the whole driver, and is interrupted by a signal. If it swallows that for ever, or computes in
C, `executor.system.liveness` ends the driver. Asynchronous code runs in a task of its own, which nobody waits for if
it ignores its cancellation.
"""

import asyncio
import inspect
import logging
import math
import signal
import threading
import time
import types
from collections.abc import Callable, Generator
from typing import Any, Final, TypeVar

from executor.system import _progress
from executor.tasks.tools.queueing import WorkLimit
from executor.tasks.tools.result import EnvironmentFailed

_T = TypeVar("_T")
_AGAIN_S: Final = 1.0
_LONGEST_S: Final = 1e8
_SHORTEST_BLOCK_S: Final = 1.0
"""Asynchronous code may block for this long even at the end of its time, which others may have used up."""
_GRACE_S: Final = 2.0
"""How long code that has timed out may clean up before its caller goes on."""
CANCEL_S: Final = 10.0
"""The same after the caller was cancelled."""
_LOG: Final = logging.getLogger(__name__)


class OverdueError(Exception):
    """The time limit of `await_in_time` is over. A TimeoutError would be the awaited code's own."""


class _Interrupt(BaseException):
    """It is no Exception, so that the environment's `except Exception` does not swallow it."""


def _interrupt(*_: Any) -> None:
    raise _Interrupt


def _with_alarm(what: str, limit_s: float, function: Callable[..., _T], *arguments: Any) -> _T:
    """Call the function. On the main thread, raise _Interrupt in it after `limit_s`, and again every second."""
    if limit_s > _LONGEST_S or threading.current_thread() is not threading.main_thread():
        return function(*arguments)
    stage = _progress.Stage("environment", f"blocked by {what}")
    began_s, handler = time.monotonic(), signal.signal(signal.SIGALRM, _interrupt)
    delay_s, interval_s = signal.setitimer(signal.ITIMER_REAL, limit_s, _AGAIN_S)
    try:
        try:
            return function(*arguments)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    finally:
        signal.signal(signal.SIGALRM, signal.SIG_DFL if handler is None else handler)
        if delay_s:  # Another timer was running.
            left_s = max(1e-3, delay_s - time.monotonic() + began_s)
            signal.setitimer(signal.ITIMER_REAL, left_s, interval_s)
        stage.close()


def call_in_time(what: str, limit_s: float, function: Callable[..., _T], *arguments: Any) -> _T:
    """Call the function, and interrupt it after `limit_s`. Raises EnvironmentFailed if it does not catch that."""
    try:
        return _with_alarm(what, limit_s, function, *arguments)
    except _Interrupt:
        raise EnvironmentFailed(
            f"{what} blocked the run for {limit_s:g} s; move slow work into a ToolCall or End(score=...)"
        ) from None


async def await_in_time(
    what: str, limit_s: float, function: Callable[[], Any], on_late: Callable[[Any], None] | None = None
) -> Any:
    """Return the result of a plain or async function. Raises OverdueError, or whatever the function raises.

    Waits for a free slot do not count. on_late: receives a result that comes when nobody waits for it any more.
    """
    if limit_s == math.inf:
        return await _result_of(function)
    limit, call = WorkLimit(limit_s), None
    try:
        async with limit:
            call = _Call(what, function, limit)
            await asyncio.wait([call.task])
    except (TimeoutError, asyncio.CancelledError) as error:
        assert call is not None
        is_overdue = isinstance(error, TimeoutError)
        await call.cancel(_GRACE_S if is_overdue else CANCEL_S, on_late)
        if is_overdue:
            raise OverdueError from None
        raise
    try:
        return call.result()
    except _Interrupt:
        raise OverdueError from None


async def _result_of(function: Callable[[], Any]) -> Any:
    value = function()
    return await value if inspect.isawaitable(value) else value


_left_behind: Final[set["_Call"]] = set()
_suspended: Final[list[Any]] = []


class _Call:
    """One call in a task of its own, which keeps what it raises, since a SystemExit in a task ends the event loop.

    No frame of a traceback may refer to that error: the cycle would keep the episode and its sandbox alive.
    """

    def __init__(self, what: str, function: Callable[[], Any], limit: WorkLimit) -> None:
        self._what, self._limit = what, limit
        self._errors: list[BaseException] = []
        self._is_past_grace = self._is_unwanted = self._is_reported = False
        self.task = asyncio.create_task(self._run(function), name=what)

    def result(self) -> Any:
        """Return or raise what the function did, once."""
        if self._errors:
            raise self._errors.pop()
        return self.task.result()

    async def cancel(self, grace_s: float, on_late: Callable[[Any], None] | None) -> None:
        """Cancel the call, and leave it behind unless it ends within `grace_s`."""

        def ended(task: asyncio.Task[Any]) -> None:
            _left_behind.discard(self)
            if on_late and not task.cancelled() and not self._errors:
                on_late(task.result())
            self._errors.clear()

        _left_behind.add(self)
        self.task.add_done_callback(ended)
        self.task.cancel()
        try:
            await asyncio.wait([self.task], timeout=grace_s)
        finally:
            self._is_past_grace = True
            if self._is_unwanted:
                self.stop()
        if not self.task.done() and not any(each._is_reported for each in _left_behind):
            self._is_reported = True
            _LOG.warning(
                "warning: %s ignores its cancellation and is left running; let CancelledError pass",
                self._what,
            )

    def stop(self) -> None:
        """Never resume the call again, once it has had its time to clean up."""
        self._is_unwanted = True
        if self._is_past_grace:
            self.task.cancel()

    async def _run(self, function: Callable[[], Any]) -> Any:
        try:
            return await self._steps(_result_of(function))
        except BaseException as error:
            self._errors.append(error)

    @types.coroutine
    def _steps(self, coroutine: Any) -> Generator[Any, Any, Any]:
        """Await the coroutine, with an alarm for each of its steps, and without resuming it once it is stopped."""
        thrown: list[BaseException] = []

        def step() -> Any:
            return coroutine.throw(thrown.pop()) if thrown else coroutine.send(None)

        while not (self._is_unwanted and self._is_past_grace):
            try:
                awaited = [_with_alarm(self._what, max(_SHORTEST_BLOCK_S, self._limit.left_s), step)]
            except StopIteration as end:
                return end.value
            try:
                yield awaited.pop()
            except BaseException as error:
                thrown.append(error)
        _keep_suspended(coroutine)
        raise asyncio.CancelledError


def _keep_suspended(coroutine: Any) -> None:
    """Give a coroutine to an idle daemon thread, whose objects Python does not close when it exits.

    Closing would raise GeneratorExit in it, and a loop around a bare `except` would then spin for ever.
    """

    def hold(coroutines: list[Any]) -> None:
        threading.Event().wait()

    if not _suspended:
        threading.Thread(target=hold, args=(_suspended,), name="suspended calls", daemon=True).start()
    _suspended.append(coroutine)


def stop_left_behind() -> None:
    """Stop the calls that have ignored their cancellation, because an event loop cannot end before its tasks."""
    loop = asyncio.get_running_loop()
    for call in [each for each in _left_behind if each.task.get_loop() is loop]:
        call.stop()
