"""Keeps track of the episodes that wait for a service, such as a sandbox, a tool or a judge."""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from executor.tasks.outcomes import Failure
from libra.core.errors import Key, UserError

_FIRST_DELAY_S: Final = 0.1
_MAX_DELAY_S: Final = 8.0
_SHOWN_AFTER_S: Final = 1.0


class OutageError(UserError):
    """The error that ends a run, after a checkpoint, because a service has stayed down."""


@dataclass(slots=True, eq=False)
class Wait:
    """The retry state of one failed episode, which may be waiting for a service such as a sandbox or judge.

    Attributes:
        down_s: The time at which the service first appeared to be down, or None.
        blocks_starts: Whether new episodes must wait, because episodes that worked earlier fail too.
    """

    began_s: float
    message: str = ""
    down_s: float | None = None
    blocks_starts: bool = False
    delay_s: float = _FIRST_DELAY_S


class Outages:
    """Tracks the episodes that wait for a failing service, such as a judge. A proven outage blocks new episodes.

    Args:
        limit_s: How long a service may be down before the run fails.
        say: Prints a line when episodes begin to wait, and when none is waiting any more.
    """

    def __init__(self, limit_s: float, say: Callable[[str], None] = lambda text: None) -> None:
        self.limit_s, self.say = limit_s, say
        self._waits: list[Wait] = []
        self._shown_s: float | None = None
        self._is_up = asyncio.Event()
        self._is_up.set()

    def describe(self) -> str:
        """Describe the failing service that episodes are waiting for, or return "" if there is nothing to report."""
        if self._shown_s is None:
            return ""
        return (
            f"a service that has been failing for {now_s() - self._shown_s:.0f} s ({self._waits[0].message})"
        )

    async def until_up(self) -> None:
        """Wait until no outage blocks new episodes."""
        await self._is_up.wait()

    @contextmanager
    def waiting(self, failure: Failure) -> Generator[Wait]:
        """Register a failed episode as waiting for a service during the block, and yield its retry state."""
        self._waits.append(wait := Wait(now_s(), failure.message))
        try:
            yield wait
        finally:
            self._waits.remove(wait)
            self.note_up(wait)
            if not self._waits and self._shown_s is not None:
                waited_s, self._shown_s = now_s() - self._shown_s, None
                self.say(f"no episode waits for a service any more, after {waited_s:.0f} s")

    def note_down(self, wait: Wait, failure: Failure, *, blocks_starts: bool) -> None:
        """Record that the service that an episode needs is down. Raise `OutageError` if it has been down too long."""
        wait.down_s = now_s() if wait.down_s is None else wait.down_s
        if blocks_starts:
            wait.blocks_starts = True
            self._is_up.clear()
        own_s = failure.outage_limit_s
        if now_s() - wait.down_s >= (limit_s := self.limit_s if own_s is None else own_s):
            key = Key("executor.outage_limit_s") if own_s is None else "its outage_limit_s"
            raise OutageError(
                f"episodes have been failing for {limit_s:g} s, the last with: {failure.message}",
                fix=("fix that or raise ", key, ", then the same command resumes"),
            )

    def note_up(self, wait: Wait) -> None:
        """Record that the service that an episode was waiting for is up, which may let new episodes start."""
        wait.down_s, wait.blocks_starts = None, False
        if not any(each.blocks_starts for each in self._waits):
            self._is_up.set()

    async def pause(self, wait: Wait, failure: Failure) -> None:
        """Sleep before a failed episode's next retry, with exponential backoff."""
        wait.message = failure.message
        if self._shown_s is None and now_s() - wait.began_s >= _SHOWN_AFTER_S:
            self._shown_s = wait.began_s
            self.say(f"warning: episodes are waiting for a service, and are tried again: {failure.message}")
        await asyncio.sleep(wait.delay_s)
        wait.delay_s = min(2 * wait.delay_s, _MAX_DELAY_S)


def now_s() -> float:
    """Return the event loop's time."""
    return asyncio.get_running_loop().time()
