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
    """One episode's wait between its retries.

    Attributes:
        down_s: Since when its service has seemed to be down, or None.
        blocks_starts: Whether episodes that used to work fail too.
    """

    began_s: float
    message: str = ""
    down_s: float | None = None
    blocks_starts: bool = False
    delay_s: float = _FIRST_DELAY_S


class Outages:
    """The waits of a run's training and evaluation episodes. No episode starts while a service is down.

    Args:
        limit_s: How long a service may be down.
        say: Prints a line when episodes begin to wait, and when the last one goes on.
    """

    def __init__(self, limit_s: float, say: Callable[[str], None] = lambda text: None) -> None:
        self.limit_s, self.say = limit_s, say
        self._waits: list[Wait] = []
        self._shown_s: float | None = None
        self._is_up = asyncio.Event()
        self._is_up.set()

    def describe(self) -> str:
        """Return what episodes are waiting for, or "" if none is."""
        if self._shown_s is None:
            return ""
        return (
            f"a service that has been failing for {now_s() - self._shown_s:.0f} s ({self._waits[0].message})"
        )

    async def until_up(self) -> None:
        """Wait until no service is known to be down."""
        await self._is_up.wait()

    @contextmanager
    def waiting(self, failure: Failure) -> Generator[Wait]:
        """Register an episode's wait for the duration of the block."""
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
        """Record that the service of a wait is down, or raise `OutageError` if that has lasted too long."""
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
        """Record that the service of a wait works."""
        wait.down_s, wait.blocks_starts = None, False
        if not any(each.blocks_starts for each in self._waits):
            self._is_up.set()

    async def pause(self, wait: Wait, failure: Failure) -> None:
        """Sleep before the next retry, twice as long as before."""
        wait.message = failure.message
        if self._shown_s is None and now_s() - wait.began_s >= _SHOWN_AFTER_S:
            self._shown_s = wait.began_s
            self.say(f"warning: episodes are waiting for a service, and are tried again: {failure.message}")
        await asyncio.sleep(wait.delay_s)
        wait.delay_s = min(2 * wait.delay_s, _MAX_DELAY_S)


def now_s() -> float:
    """Return the event loop's time."""
    return asyncio.get_running_loop().time()
