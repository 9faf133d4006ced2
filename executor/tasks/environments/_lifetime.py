"""Closes every episode exactly once, and tells a fault in an environment's code from a cancellation."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final

from executor.tasks.environments._deadline import CANCEL_S, OverdueError, await_in_time, stop_left_behind
from executor.tasks.environments.base import Closing, Environment, EnvironmentFailed, describe_error
from libra.core._parts import Key

_CLOSE_S: Final = 120.0
_LOG: Final = logging.getLogger(__name__)

IS_TRIAL: Final = ContextVar("is_trial", default=False)
"""True while episodes are only opened for a look before the run."""


def fault_of(error: BaseException) -> str:
    """Describe what an environment raised, `sys.exit` included. Raise it again if this task is being stopped."""
    if not isinstance(error, Exception | SystemExit):
        try:
            task = asyncio.current_task()
        except RuntimeError:  # No loop runs.
            task = None
        if task is None or task.cancelling():
            raise error
    return describe_error(error)


def checked(value: Any, kinds: tuple[type, ...], source: str) -> Any:
    """Return a value that has one of the types. Raises EnvironmentFailed."""
    if isinstance(value, kinds):
        return value
    if inspect.iscoroutine(value):
        value.close()
        raise EnvironmentFailed(
            f"{source} must not be async; put slow work in a ToolCall or in End(score=...)"
        )
    wanted = " or ".join(kind.__name__ for kind in kinds)
    raise EnvironmentFailed(
        f"{source} must give {wanted}, got {value!r:.60}".encode(errors="replace").decode()
    )


class DeferredReset:
    """An asynchronous `reset` that has not begun. It stands in for the episode until its environment may start."""

    def __init__(self, pending: Awaitable[Any]) -> None:
        self._pending: Awaitable[Any] | None = pending

    def take(self) -> Awaitable[Any]:
        """Return the `reset`, which the caller must await."""
        pending, self._pending = self._pending, None
        assert pending is not None
        return pending

    def close(self) -> None:
        """Discard the `reset`, unless it was taken."""
        if inspect.iscoroutine(self._pending):
            self._pending.close()


async def reset_in_time(
    pending: Awaitable[Any], limit_s: float, name: str = "reset", on_late: Callable[[Any], None] | None = None
) -> Any:
    """Await an asynchronous `reset` or `start_sandbox`. Raises EnvironmentFailed if it takes too long.

    on_late: receives an episode that it returns after that, or after a cancellation.
    """
    try:
        return await await_in_time(name, limit_s, lambda: pending, on_late)
    except OverdueError:
        raise EnvironmentFailed(
            (f"{name} took more than ", Key("executor.tool_timeout_s"), f", {limit_s:g} s")
        ) from None


async def close_environment(environment: Environment, limit_s: float = _CLOSE_S) -> None:
    """Call the environment's own `close`, if it has one, and stop what still runs. A failure gives a warning."""
    try:
        if isinstance(environment, Closing) and (problem := await _closed(environment.close, limit_s)):
            _LOG.warning("warning: shutdown: %s.close %s", type(environment).__name__, problem)
    finally:
        stop_left_behind()


async def _closed(close: Callable[[], Any], limit_s: float) -> str:
    """Call `close`, and return what went wrong."""
    try:
        await await_in_time("close", limit_s, close)
    except OverdueError:
        return f"did not end within {limit_s:g} s"
    except BaseException as error:
        return f"failed: {fault_of(error)}"
    return ""


class OpenEpisodes:
    """The episodes that have a `close` which is still to be called. A `close` that fails gives a warning."""

    def __init__(self) -> None:
        self._open: dict[int, tuple[object, Callable[[], Any]]] = {}
        self._after_close: dict[int, tuple[object, Callable[[], object]]] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._num_failures = 0

    def add(self, owner: object, episode: Any) -> None:
        """Note an episode that `reset` has returned. owner: the key for `close`."""
        if callable(close := getattr(episode, "close", None)):
            self._open[id(owner)] = owner, close

    def discard(self, episode: Any) -> None:
        """Close an episode that `reset` has returned too late."""
        self.add(episode, episode)
        self.close(episode)

    def when_closed(self, owner: object, then: Callable[[], object]) -> None:
        """Call `then` once `close` has been called for this owner, and the episode's own `close` has ended."""
        self._after_close[id(owner)] = owner, then

    def close(self, owner: object, after: asyncio.Task[Any] | None = None) -> None:
        """Close the episode in the background, unless that has begun. after: a cancelled task that still uses it."""
        _, then = self._after_close.pop(id(owner), (None, None))
        if (found := self._open.pop(id(owner), None)) is not None:
            task = asyncio.get_running_loop().create_task(
                self._close(found[1], after), name="close of an episode"
            )
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)
            if then is not None:
                task.add_done_callback(lambda _: then())
        elif then is not None:
            then()

    async def close_all(self) -> None:
        """Close those that are left, and wait for all."""
        while self._open or self._closing:
            for owner, _ in list(self._open.values()):
                self.close(owner)
            await asyncio.wait(self._closing)

    async def _close(self, close: Callable[[], Any], after: asyncio.Task[Any] | None) -> None:
        if after is not None:
            await asyncio.wait([after], timeout=CANCEL_S)
        if problem := await _closed(close, _CLOSE_S):
            self._num_failures += 1
            if self._num_failures.bit_count() == 1:
                _LOG.warning("warning: an episode's close %s (%d so far)", problem, self._num_failures)
