"""The simulation clock, which counts integer ticks of one picosecond.

Python integers are exact at any size, so sums of durations do not depend on their order, and an engine that
skips a thousand steps lands on the same tick as one that simulates each. Seconds are used only at the
interface to the controller and the record.

Both kinds of engine must also see simultaneous events in the same order. SimPy orders events by (time,
priority, creation), so the priorities are fixed here:

    ARRIVAL   anything but an engine step: tool returns, timers, finished weight loads, trainer, faults
    STEP + i  the step boundary of engine i
    KICK + i  idle engine i starts stepping

`Clock` tracks how far the current tick has advanced in this order, so that an engine that skips steps can
tell whether a skipped boundary at this tick has passed.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from operator import truediv
from typing import Any, ClassVar, Final, TypeAlias

import simpy
from simpy.events import Event

TICKS_PER_S: Final = 10**12

ARRIVAL: Final = 1
STEP: Final = 2
KICK: Final = 1 << 40

Callbacks: TypeAlias = list[Callable[[Event], None]]
"""The callback list of a SimPy event. In this simulator it always has one entry."""


class _Wake:
    """A minimal, already triggered SimPy event, kept cheap because three are created per turn."""

    __slots__ = ("_value", "callbacks")

    _ok: ClassVar[bool] = True

    callbacks: Any
    _value: Any


def to_ticks(seconds: float) -> int:
    """Convert seconds to the nearest number of ticks."""
    return round(seconds * TICKS_PER_S)


def to_seconds(ticks: int) -> float:
    """Convert ticks to the nearest float number of seconds, which is monotonic in `ticks`.

    `truediv` is used because in compiled code, `/` would round both integers first.
    """
    return truediv(ticks, TICKS_PER_S)


class Clock:
    """The simulation's clock and event queue, built on a SimPy environment.

    It also tracks which engines' step boundaries have passed within the current tick.
    """

    __slots__ = ("_event_ids", "_halted", "_num_indices", "_queue", "_rank", "_tick", "env")

    def __init__(self) -> None:
        self.env: Any = simpy.Environment(initial_time=0)  # SimPy's type hints allow float times.
        self._queue: list[tuple[Any, ...]] = self.env._queue  # A heap of (time, priority, id, event).
        self._event_ids: Any = self.env._eid
        self._halted = False
        self._tick = -1
        self._rank = -1
        self._num_indices = 0

    @property
    def now(self) -> int:
        """The current simulated time, in ticks."""
        return self.env._now  # The public `now` property would cost an extra call.

    @property
    def num_pending(self) -> int:
        """The number of scheduled callbacks that have not run yet."""
        return len(self._queue)

    def wake(self, callbacks: Callbacks, priority: int, delay: int, value: Any = 0) -> None:
        """Schedule `callbacks[0](event)` after `delay` ticks, ordered within that tick by `priority`.

        Args:
            callbacks: A list that is never modified, so frequent callers can reuse it.
            value: Stored as `event._value`. To cancel wake-ups, pass a version number and ignore outdated
                ones. That is much cheaper than interrupting a SimPy process.
        """
        event = _Wake()
        event.callbacks = callbacks
        event._value = value
        heappush(self._queue, (self.env._now + delay, priority, next(self._event_ids), event))

    def run(self) -> None:
        """Process events until `halt` is called or the queue is empty.

        This is `env.run` without the handling of failed events, because events from `wake` cannot fail.
        """
        env, queue = self.env, self._queue
        self._halted = False
        while queue and not self._halted:
            env._now, _, _, event = heappop(queue)
            callbacks: list[Callable[[Event], None]] = event.callbacks
            event.callbacks = None
            for callback in callbacks:
                callback(event)

    def halt(self) -> None:
        """Make `run` return after the current event."""
        self._halted = True

    def call_later(self, delay: int, callback: Callable[[], None]) -> None:
        """Schedule `callback()` after `delay` ticks. It runs before any engine step still due at that tick."""
        self.wake([lambda _: callback()], ARRIVAL, delay)

    def take_indices(self, count: int) -> int:
        """Reserve `count` consecutive engine indices and return the first.

        An engine's index orders its steps within a tick, so RL pipelines that share a clock must not reuse
        indices. Two engines with the same index could not tell whose step boundary has passed. A pipeline
        with its own clock can simply count from 0.
        """
        first = self._num_indices
        self._num_indices += count
        return first

    def enter_step(self, engine_index: int) -> None:
        """Record that the given engine is processing its step boundary at the current tick."""
        self._tick = self.env._now
        self._rank = engine_index

    def boundary_passed(self, engine_index: int) -> bool:
        """Return whether the engine's step boundary, if it falls on the current tick, has already passed."""
        # A step lasts at least one tick, so all boundaries of a tick are known before it begins. Once engine j
        # has processed its boundary, all engines i <= j with a boundary at this tick have passed theirs.
        # Anything that engine j's callbacks schedule for this tick (ARRIVAL) runs before the next engine's
        # boundary. KICK events trigger no callbacks, so nothing follows them within a tick.
        return self._tick == self.env._now and engine_index <= self._rank
