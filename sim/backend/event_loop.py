"""The event loop of one simulated RL pipeline, which may share its clock with others.

event -> controller.handle -> record -> dispatch -> ports -> (later) event

Ports (the simulated engines, trainer and environment) emit events into a queue, and each event is handled to
completion in order of emission. Together with the fixed order of simultaneous events (`sim.engine.clock`), this makes
a run depend only on its config and seed.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, cast

from libra.controller import Controller
from libra.core import events as ev
from libra.core.actions import Action, SetTimer, Step
from libra.core.errors import PolicyError
from libra.core.ids import ActionId, EndReason, FailureKind
from libra.core.livelock import ProgressWatch
from libra.core.ports import Emit, Ports, dispatch
from sim.engine.clock import TICKS_PER_S, Clock, to_seconds, to_ticks

_numbered = cast(Callable[[Sequence[Action], ActionId], Iterable[tuple[ActionId, Action]]], enumerate)

MAX_EVENTS_AT_ONCE: Final = 1_000_000
"""The number of events at one simulated instant above which a policy is assumed to be in an infinite loop.
Legitimate bursts of arrivals are far smaller.
"""
_MAX_TIMERS_AT_ONCE: Final = 100_000

IDLE_LIMIT_S: Final = 1_000_000.0
"""The simulated time without progress after which a run is cut off, such as one that only waits for timers."""


class SimClockPort:
    """Implements the scheduling policies' timers on the simulated clock."""

    def __init__(self, clock: Clock, emit: Emit) -> None:
        self._clock = clock
        self._emit = emit

    def set_timer(self, action_id: ActionId, action: SetTimer) -> None:
        """Schedule a `TimerFired` event at `action.at_s`, or emit `ActionFailed` if that time has passed."""
        delay_t = to_ticks(action.at_s) - self._clock.now
        if delay_t < 0 and to_seconds(self._clock.now) > action.at_s:
            self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, "that time has passed"))
            return
        self._clock.call_later(max(0, delay_t), lambda: self._emit(ev.TimerFired(action_id, action.key)))


class EventLoop:
    """Feeds simulated events to the controller in order, records each step and dispatches its actions.

    Set `ports`, the components that execute actions, before the first event. They cannot be passed to the
    constructor, because building them requires this loop's `emit`.

    Args:
        record: Called with every controller step.
        at_rest: Called with the last handled event whenever the run may be over (`Controller.is_at_rest`) and
            no event is queued.
    """

    def __init__(
        self,
        clock: Clock,
        controller: Controller,
        record: Callable[[Step], None],
        at_rest: Callable[[ev.Event], None] = lambda event: None,
    ) -> None:
        self.ports: Ports
        self._clock = clock
        self._controller = controller
        self._record = record
        self._at_rest = at_rest
        self._inbox: deque[ev.Event] = deque()
        self._handling = False
        self._is_over = False
        self._now_s = -1.0
        self._num_at_once = self._num_timers_at_once = 0  # Counted at time `_now_s`.
        self._watch = ProgressWatch(controller)
        self._last_acting: Step | None = None

    def begin(self, first: ev.Event, then: Callable[[], None]) -> None:
        """Start the run with the event `first`.

        The events that `then()` emits are handled right after `first`, ahead of any that `first` triggers.
        """
        self._handling = True
        then()
        self._handling = False
        self.emit(first)

    def emit(self, event: ev.Event) -> None:
        """Handle an event and all events that it immediately triggers. A re-entrant call only queues its event."""
        inbox = self._inbox
        if self._handling:
            inbox.append(event)
            return
        if self._is_over:
            return
        self._handling = True
        controller, record, ports = self._controller, self._record, self.ports
        now = self._clock.env._now / TICKS_PER_S
        if now != self._now_s:
            self._now_s = now
            self._num_at_once = self._num_timers_at_once = 0
        else:
            self._count_at_once(now, event)
        while True:
            taken = controller.handle(now, event)
            record(taken)
            if fault := self._watch.on_step(taken):
                raise PolicyError(fault)
            if taken.actions:
                self._last_acting = taken
                for action_id, action in _numbered(taken.actions, taken.first_action_id):
                    dispatch(ports, action_id, action)
                if controller.follow_up is not None:
                    inbox.append(controller.follow_up)
            if not inbox:
                break
            event = inbox.popleft()
            self._count_at_once(now, event)
        self._handling = False
        if controller.is_at_rest():
            self._at_rest(event)

    def _count_at_once(self, now: float, event: ev.Event) -> None:
        self._num_at_once += 1
        self._num_timers_at_once += type(event) is ev.TimerFired
        if self._num_at_once > MAX_EVENTS_AT_ONCE or self._num_timers_at_once > _MAX_TIMERS_AT_ONCE:
            last = self._last_acting
            who = f"policy {last.policies[-1]}" if last is not None else "a policy"
            raise PolicyError(
                f"{self._num_at_once - 1:,} events at t={now:.6g}s without time passing, the next {event}: {who} "
                "keeps retrying an action that fails immediately, or sets timers without a delay; "
                "drop it or set a later timer"
            )

    def end(self, reason: EndReason) -> None:
        """Handle the final `RunEnding` event, and ignore all events emitted afterwards."""
        self._is_over = True
        self._record(self._controller.handle(to_seconds(self._clock.now), ev.RunEnding(reason)))


def watch_time(
    clock: Clock, limit_s: float | None, progress: Callable[[], int], end: Callable[[], None]
) -> None:
    """Call `end` at simulated time `limit_s` or, if that is None, once `progress()` stalls for `IDLE_LIMIT_S`."""
    before = progress()

    def check() -> None:
        if limit_s is None and progress() != before:
            watch_time(clock, None, progress, end)
        else:
            end()

    clock.call_later(to_ticks(limit_s or IDLE_LIMIT_S), check)
