"""An event loop whose clock jumps: where nothing is ready, the next timer's time is now.

Sockets on this machine work as ever (what was sent is there at once), so clients and servers on one such loop play
an hour in a moment and always in the same order of time.
"""

import asyncio
import selectors
import time
from types import SimpleNamespace
from typing import Any

from executor.system import clock

_SETTLE_S = 0.0005
"""What travels between two sockets of this machine is given so long to arrive before time jumps."""
_NOTHING_DUE_S = 0.05


class VirtualLoop(asyncio.SelectorEventLoop):
    """`time` begins at 0."""

    waits_for_threads = False

    def __init__(self) -> None:
        self._now_s = 0.0
        self.in_threads = 0
        super().__init__(_JumpingSelector(self))

    def time(self) -> float:
        return self._now_s

    def run_in_executor(self, executor, func, *args):
        """With `waits_for_threads`, time stands still while a thread works."""
        future = super().run_in_executor(executor, func, *args)
        self.in_threads += self.waits_for_threads
        future.add_done_callback(self._thread_ended)
        return future

    def _thread_ended(self, _) -> None:
        self.in_threads -= self.waits_for_threads

    async def shutdown_default_executor(self, timeout=None):
        """Drop the deadline, to which the clock would jump while the threads end."""
        await super().shutdown_default_executor()

    def jump(self, seconds: float) -> None:
        """Let time pass."""
        self._now_s += seconds


class _JumpingSelector(selectors.DefaultSelector):
    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[Any]:
        events = super().select(0)
        if events or timeout == 0:
            return events
        events = super().select(_SETTLE_S if timeout is not None else _NOTHING_DUE_S)
        if not events and timeout is not None and not self._loop.in_threads:
            self._loop.jump(timeout)
        return events


def use_virtual_time(monkeypatch) -> None:
    """Put `asyncio.run` and the run's clock on virtual time, so that only what hangs can miss a deadline."""

    class Loop(VirtualLoop):
        waits_for_threads = True

    def monotonic() -> float:
        try:
            return asyncio.get_running_loop().time()
        except RuntimeError:
            return 0.0

    monkeypatch.setattr(asyncio.events, "new_event_loop", Loop)
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=monotonic, time=time.time))
