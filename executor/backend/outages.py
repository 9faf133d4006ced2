"""Keeps track of the episodes that wait for a service, such as a sandbox, a tool or a judge."""

import asyncio
import math
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

from executor.tasks.outcomes import Failure
from libra.core.errors import Key, UserError

_FIRST_PAUSE_S: Final = 0.01
_MAX_PAUSE_S: Final = 0.5
_SHOWN_AFTER_S: Final = 1.0


class OutageError(UserError):
    """The error that ends a run, after a checkpoint, because a service has stayed down."""


class Wait:
    """One failed episode's wait for evidence.

    Args:
        on_outage: Called while the episode has waited noticeably for a service that is probably down.
    """

    def __init__(self, message: str, on_outage: Callable[["Wait"], None]) -> None:
        self.message, self.began_s, self._on_outage = message, now_s(), on_outage

    @property
    def waited_s(self) -> float:
        """The time since the wait began."""
        return now_s() - self.began_s

    async def pause(self, *, is_likely_outage: bool, at_most_s: float = math.inf) -> None:
        """Sleep before the next look at the evidence. The pauses grow with the wait."""
        if is_likely_outage and self.waited_s >= _SHOWN_AFTER_S:
            self._on_outage(self)
        await asyncio.sleep(max(_FIRST_PAUSE_S, min(self.waited_s / 2, _MAX_PAUSE_S, at_most_s)))


class Outages:
    """Reports the episodes that wait for a failing service, such as a judge, and limits their wait.

    Args:
        limit_s: How long a service may be down before the run fails.
        say: Prints a line when episodes begin to wait, and when none is waiting any more.
    """

    def __init__(self, limit_s: float, say: Callable[[str], None] = lambda text: None) -> None:
        self.limit_s, self.say = limit_s, say
        self._waits: dict[Wait, None] = {}
        self._shown_s: float | None = None

    def describe(self) -> str:
        """Describe the failing service that episodes are waiting for, or return "" if there is nothing to report."""
        if self._shown_s is None:
            return ""
        message = next(iter(self._waits)).message
        return f"a service that has been failing for {now_s() - self._shown_s:.0f} s ({message})"

    @contextmanager
    def waiting(self, failure: Failure) -> Generator[Wait]:
        """Register a failed episode as waiting during the block."""
        wait = Wait(failure.message, self._show)
        try:
            yield wait
        finally:
            self._waits.pop(wait, None)
            if not self._waits and self._shown_s is not None:
                waited_s, self._shown_s = now_s() - self._shown_s, None
                self.say(f"no episode waits for a service any more, after {waited_s:.0f} s")

    def limit_of(self, failure: Failure) -> float:
        """Return how long the service that caused a failure may be down."""
        return self.limit_s if failure.outage_limit_s is None else failure.outage_limit_s

    def require_not_over(self, failure: Failure, down_s: float) -> None:
        """Raise `OutageError` if a service that went down at `down_s` has been down for too long."""
        if now_s() - down_s >= (limit_s := self.limit_of(failure)):
            key = Key("executor.outage_limit_s") if failure.outage_limit_s is None else "its outage_limit_s"
            raise OutageError(
                f"episodes have been failing for {limit_s:g} s, the last with: {failure.message}",
                fix=("fix that or raise ", key, ", then the same command resumes"),
            )

    def _show(self, wait: Wait) -> None:
        self._waits[wait] = None
        if self._shown_s is None:
            self._shown_s = wait.began_s
            self.say(f"warning: episodes are waiting for a service, and are tried again: {wait.message}")


def now_s() -> float:
    """Return the event loop's time."""
    return asyncio.get_running_loop().time()
