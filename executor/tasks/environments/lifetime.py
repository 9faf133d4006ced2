"""Helpers that start and close episodes and describe their errors, and the optional interfaces of environments."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final, Protocol, runtime_checkable

from executor.system.launchers.base import Launcher
from executor.tasks.environments.base import Closing, Environment, describe_error
from executor.tasks.environments.deadline import CANCEL_S, OverdueError, await_in_time, stop_left_behind
from executor.tasks.environments.faults import STALLED
from executor.tasks.tools.result import CallFailed
from libra.core.errors import Key

_CLOSE_TIMEOUT_S: Final = 120.0
_LOG: Final = logging.getLogger(__name__)

IS_TRIAL: Final = ContextVar("is_trial", default=False)
"""True while episodes are opened only for preflight checks, before the run."""


def fault_of(error: BaseException) -> str:
    """Return a one-line description of an exception from environment code, including SystemExit.

    A CancelledError or KeyboardInterrupt is re-raised instead if the current asyncio task is being cancelled,
    or if the caller is not in a task.
    """
    if not isinstance(error, Exception | SystemExit):
        try:
            task = asyncio.current_task()
        except RuntimeError:  # No event loop is running.
            task = None
        if task is None or task.cancelling():
            raise error
    return describe_error(error)


def checked(value: Any, kinds: tuple[type, ...], source: str) -> Any:
    """Return `value` if it is an instance of one of `kinds`, or else raise CallFailed."""
    if isinstance(value, kinds):
        return value
    if inspect.iscoroutine(value):
        value.close()
        raise CallFailed(f"{source} must not be async; put slow work in a ToolCall or in End(score=...)")
    wanted = " or ".join(kind.__name__ for kind in kinds)
    raise CallFailed(f"{source} must give {wanted}, got {value!r:.60}".encode(errors="replace").decode())


class DeferredReset:
    """A placeholder for an episode whose async `reset` has been called but not yet awaited.

    The `reset` runs later, when the episode is allowed to start.
    """

    def __init__(self, pending: Awaitable[Any]) -> None:
        self._pending: Awaitable[Any] | None = pending

    def take(self) -> Awaitable[Any]:
        """Return the stored `reset` coroutine, which the caller must await."""
        pending, self._pending = self._pending, None
        assert pending is not None
        return pending

    def close(self) -> None:
        """Discard the stored `reset` coroutine without running it, unless `take` already returned it."""
        if inspect.iscoroutine(self._pending):
            self._pending.close()


async def reset_in_time(
    pending: Awaitable[Any], limit_s: float, name: str = "reset", on_late: Callable[[Any], None] | None = None
) -> Any:
    """Await an async `reset` or `start_sandbox` call with a timeout.

    Args:
        on_late: Receives an episode that is returned after a timeout or cancellation.

    Raises:
        CallFailed: If the call times out.
    """
    try:
        return await await_in_time(name, limit_s, lambda: pending, on_late)
    except OverdueError:
        raise CallFailed(
            (f"{name} took more than ", Key("executor.tool_timeout_s"), f", {limit_s:g} s")
        ).of_kind(STALLED) from None


async def close_environment(environment: Environment, limit_s: float = _CLOSE_TIMEOUT_S) -> None:
    """Call the environment's `close`, if any, and log a warning if that fails.

    Then force-stop any environment code that ignored an earlier cancellation.
    """
    try:
        if isinstance(environment, Closing) and (problem := await _try_close(environment.close, limit_s)):
            _LOG.warning("warning: shutdown: %s.close %s", type(environment).__name__, problem)
    finally:
        stop_left_behind()


async def _try_close(close: Callable[[], Any], limit_s: float) -> str:
    """Call `close` with a timeout, and return a description of its failure, or "" on success."""
    try:
        await await_in_time("close", limit_s, close)
    except OverdueError:
        return f"did not end within {limit_s:g} s"
    except BaseException as error:
        return f"failed: {fault_of(error)}"
    return ""


class OpenEpisodes:
    """A registry of the episodes that still need closing. A failed `close` only causes a warning."""

    def __init__(self) -> None:
        self._open: dict[int, tuple[object, Callable[[], Any]]] = {}
        self._after_close: dict[int, tuple[object, Callable[[], object]]] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._num_failures = 0

    def add(self, owner: object, episode: Any) -> None:
        """Register an episode under the key `owner`, so that `close(owner)` closes it later."""
        if callable(close := getattr(episode, "close", None)):
            self._open[id(owner)] = owner, close

    def discard(self, episode: Any) -> None:
        """Close an episode that `reset` returned after a timeout or cancellation."""
        self.add(episode, episode)
        self.close(episode)

    def when_closed(self, owner: object, then: Callable[[], object]) -> None:
        """Arrange for `then` to be called once the episode registered under `owner` has finished closing."""
        self._after_close[id(owner)] = owner, then

    def close(self, owner: object, after: asyncio.Task[Any] | None = None) -> asyncio.Task[None] | None:
        """Start closing the episode registered under `owner`, and return the task, or None if nothing needs closing.

        Args:
            after: A cancelled task that still uses the episode, to wait for first.
        """
        _, then = self._after_close.pop(id(owner), (None, None))
        if (found := self._open.pop(id(owner), None)) is not None:
            task = asyncio.get_running_loop().create_task(
                self._close(found[1], after), name="close of an episode"
            )
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)
            if then is not None:
                task.add_done_callback(lambda _: then())
            return task
        if then is not None:
            then()
        return None

    def hand_over(self, owner: object, to: object) -> None:
        """Move the episode registered under the key `owner` to the key `to`, without closing it."""
        if (found := self._open.pop(id(owner), None)) is not None:
            self._open[id(to)] = to, found[1]

    async def vacate(self, owner: object) -> None:
        """Close the episode registered under `owner` and wait, without firing the owner's `when_closed` callback."""
        self.hand_over(owner, key := object())
        if task := self.close(key):
            await asyncio.wait([task])

    async def close_all(self) -> None:
        """Close all remaining episodes, and wait until they have finished closing."""
        while self._open or self._closing:
            for owner, _ in list(self._open.values()):
                self.close(owner)
            await asyncio.wait(self._closing)

    async def _close(self, close: Callable[[], Any], after: asyncio.Task[Any] | None) -> None:
        if after is not None:
            await asyncio.wait([after], timeout=CANCEL_S)
        if problem := await _try_close(close, _CLOSE_TIMEOUT_S):
            self._num_failures += 1
            if self._num_failures.bit_count() == 1:
                _LOG.warning("warning: an episode's close %s (%d so far)", problem, self._num_failures)


@runtime_checkable
class UsesNodes(Protocol):
    """An environment that can run subprocesses on all nodes of a job."""

    def use_launcher(self, launcher: Launcher) -> None:
        """Set the launcher that starts the environment's subprocesses on the job's nodes."""

    def use_logs(self, folder: Path) -> None:
        """Set the folder for the output of the environment's subprocesses."""


@runtime_checkable
class LeavesOutNodes(Protocol):
    """An environment that excludes nodes on which its subprocesses fail to start."""

    def report_nodes_to(self, warn: Callable[[str], None]) -> None:
        """Register `warn` to get a message whenever a node is excluded from running environment commands.

        A node is excluded if the environment's subprocesses fail to start on it.
        """

    def left_out_nodes(self) -> list[str]:
        """Return the names of the currently excluded nodes."""
        ...
