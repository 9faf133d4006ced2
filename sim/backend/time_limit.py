"""Ends a simulation at its time limit or, without one, when it has stopped making progress."""

from collections.abc import Callable
from typing import Final

from sim.engine.clock import Clock, to_ticks

IDLE_LIMIT_S: Final = 1_000_000.0
"""The simulated time without progress after which a run is cut off, such as one that only waits for timers."""


def watch_time(
    clock: Clock, limit_s: float | None, progress: Callable[[], int], end: Callable[[], None]
) -> None:
    """Call `end` after `limit_s` or, if that is None, after `IDLE_LIMIT_S` in which `progress` did not change."""
    before = progress()

    def check() -> None:
        if limit_s is None and progress() != before:
            watch_time(clock, None, progress, end)
        else:
            end()

    clock.call_later(to_ticks(limit_s or IDLE_LIMIT_S), check)
