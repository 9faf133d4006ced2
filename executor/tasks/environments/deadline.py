"""Timeouts for calls into an environment's code.

Synchronous code blocks the whole driver, so it is interrupted with a signal. If that fails, because the code
keeps catching the interrupt or is busy in C, `executor.system.liveness` terminates the driver.

Asynchronous code runs in its own asyncio task, which is abandoned if it ignores cancellation.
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
from typing import Any, Final

from executor.system import progress
from executor.tasks.tools.queueing import WorkLimit
from executor.tasks.tools.result import CallFailed

_ALARM_INTERVAL_S: Final = 1.0
_MAX_ALARM_S: Final = 1e8
_MIN_BLOCKING_S: Final = 1.0
"""The minimum time that async code may block before it is interrupted, even near its deadline.

Other tasks on the event loop may have used up the time until the deadline.
"""
_GRACE_S: Final = 2.0
"""The time that timed-out code gets to clean up before its caller continues."""
CANCEL_S: Final = 10.0
"""The time that environment code gets to clean up after its caller is cancelled."""
_LOG: Final = logging.getLogger(__name__)


class OverdueError(Exception):
    """The timeout error of `await_in_time`, distinct from a TimeoutError raised by the awaited code."""


class _Interrupt(BaseException):
    """An interrupt raised on timeout. As a BaseException, it escapes the environment's `except Exception`."""


def _interrupt(*_: Any) -> None:
    raise _Interrupt


def _with_alarm[T](what: str, limit_s: float, function: Callable[..., T], *arguments: Any) -> T:
    """Call the function, and raise `_Interrupt` in it after `limit_s` and every second from then on.

    The timeout works only on the main thread.
    """
    if limit_s > _MAX_ALARM_S or threading.current_thread() is not threading.main_thread():
        return function(*arguments)
    stage = progress.Stage("environment", f"blocked by {what}")
    began_s, handler = time.monotonic(), signal.signal(signal.SIGALRM, _interrupt)
    delay_s, interval_s = signal.setitimer(signal.ITIMER_REAL, limit_s, _ALARM_INTERVAL_S)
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


def call_in_time[T](what: str, limit_s: float, function: Callable[..., T], *arguments: Any) -> T:
    """Call a synchronous function, and interrupt it after `limit_s` seconds.

    Raises:
        CallFailed: If the function is interrupted and does not catch the interrupt.
    """
    try:
        return _with_alarm(what, limit_s, function, *arguments)
    except _Interrupt:
        raise CallFailed(
            f"{what} blocked the run for {limit_s:g} s; move slow work into a ToolCall or End(score=...)"
        ) from None


async def await_in_time(
    what: str, limit_s: float, function: Callable[[], Any], on_late: Callable[[Any], None] | None = None
) -> Any:
    """Call a sync or async function with a timeout, and return its result or propagate its exception.

    Time that the function spends queued behind a concurrency limit does not count toward the timeout.

    Args:
        what: The call's name, for log messages.
        on_late: Receives a result that arrives after a timeout or cancellation.

    Raises:
        OverdueError: If the call times out.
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


_abandoned_calls: Final[set["_Call"]] = set()
_suspended: Final[list[Any]] = []


class _Call:
    """A function call that runs in its own asyncio task and stores any exception for the caller.

    Exceptions are stored because a SystemExit in a task would stop the event loop.
    """

    def __init__(self, what: str, function: Callable[[], Any], limit: WorkLimit) -> None:
        self._what, self._limit = what, limit
        # No traceback frame may refer to a stored exception, since that reference cycle would keep the episode
        # and its sandbox alive.
        self._errors: list[BaseException] = []
        self._is_past_grace = self._is_unwanted = self._is_reported = False
        self.task = asyncio.create_task(self._run(function), name=what)

    def result(self) -> Any:
        """Return the function's result or raise its exception. Call this only once."""
        if self._errors:
            raise self._errors.pop()
        return self.task.result()

    async def cancel(self, grace_s: float, on_late: Callable[[Any], None] | None) -> None:
        """Cancel the call, and abandon it if it does not finish within `grace_s`.

        If the call still returns a result, `on_late` receives it.
        """

        def ended(task: asyncio.Task[Any]) -> None:
            _abandoned_calls.discard(self)
            if on_late and not task.cancelled() and not self._errors:
                on_late(task.result())
            self._errors.clear()

        _abandoned_calls.add(self)
        self.task.add_done_callback(ended)
        self.task.cancel()
        try:
            await asyncio.wait([self.task], timeout=grace_s)
        finally:
            self._is_past_grace = True
            if self._is_unwanted:
                self.stop()
        if not self.task.done() and not any(each._is_reported for each in _abandoned_calls):
            self._is_reported = True
            _LOG.warning(
                "warning: %s ignores its cancellation and is left running; let CancelledError pass",
                self._what,
            )

    def stop(self) -> None:
        """Force-stop a call that ignores cancellation, once it has had its time to clean up."""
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
        """Run the coroutine like `await`, but interrupt it if it blocks the event loop past its timeout.

        After `stop` takes effect, the coroutine is never resumed.
        """
        thrown: list[BaseException] = []

        def step() -> Any:
            return coroutine.throw(thrown.pop()) if thrown else coroutine.send(None)

        while not (self._is_unwanted and self._is_past_grace):
            try:
                awaited = [_with_alarm(self._what, max(_MIN_BLOCKING_S, self._limit.left_s), step)]
            except StopIteration as end:
                return end.value
            try:
                yield awaited.pop()
            except BaseException as error:
                thrown.append(error)
        _keep_suspended(coroutine)
        raise asyncio.CancelledError


def _keep_suspended(coroutine: Any) -> None:
    """Park a coroutine in an idle daemon thread, so that Python does not close it at exit.

    Closing would raise GeneratorExit in the coroutine, and a loop around a bare `except` would then spin
    forever.
    """

    def hold(coroutines: list[Any]) -> None:
        threading.Event().wait()

    if not _suspended:
        threading.Thread(target=hold, args=(_suspended,), name="suspended calls", daemon=True).start()
    _suspended.append(coroutine)


def stop_left_behind() -> None:
    """Force-stop environment calls that ignored cancellation, so that the event loop can exit."""
    loop = asyncio.get_running_loop()
    for call in [each for each in _abandoned_calls if each.task.get_loop() is loop]:
        call.stop()
