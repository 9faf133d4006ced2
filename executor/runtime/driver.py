"""The asyncio event loop that drives the controller in wall-clock time.

    event -> controller.handle -> record -> dispatch -> ports -> (later) event

Ports (the engines, trainer and other components) run as tasks on the same loop and report through `emit`.
Events are handled to completion, in order. As in the simulator, `libra.core.ports.dispatch` executes the
actions, without branching on the backend.

The controller's decisions are recorded however a run ends. A controller that has raised is never called
again, so the record stays replayable.
"""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from executor.system.clock import WallClock, cancel_all
from libra.controller import Controller
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.ids import ActionId, EndReason
from libra.core.ports import Ports, dispatch

STALL_CHECK_S: Final = 5.0
"""The interval at which a run without events is checked for a stall."""
CANCEL_S: Final = 60.0
"""The shutdown timeout for cancelled tasks, since a user's tool may ignore cancellation."""
_FROM_EPISODES: Final = (ev.ToolReturned, ev.TrajectoryFinished, ev.TrajectoryScored)
_BURST_EVENTS: Final = 8
"""The number of new events handled before yielding to other tasks, so that a burst of events does not delay
engine calls. The rest wait only one loop iteration, so a busy loop cannot starve them.
"""


class ExecutorDriver:
    """The event loop that feeds one run's events to the controller and dispatches its actions.

    Each controller step is passed to `record` before its actions are dispatched, and to `on_step` after.
    """

    def __init__(
        self,
        controller: Controller,
        clock: WallClock,
        record: Callable[[Step], None],
        on_step: Callable[[Step], None] = lambda step: None,
    ) -> None:
        self.controller = controller
        self._clock = clock
        self._record = record
        self._on_step = on_step
        self._inbox: deque[ev.Event] = deque()
        self._num_deferred = 0
        self._wake = asyncio.Event()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._awaited: list[asyncio.Task[None]] = []
        self._end_reason: EndReason | None = None
        self._error: BaseException | None = None
        self._deciding = False  # Stays true if the controller raises.
        self._over = False

    def emit(self, event: ev.Event) -> None:
        """Queue an event without blocking. Call this only from the event loop's thread."""
        self._inbox.append(event)
        self._wake.set()

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a background task. An uncaught exception in it fails the run, as nothing else reports it."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        # An engine that is still stopping has finished a turn, but nothing needs the follow-up work.
        if self._over:
            task.cancel()
        return task

    def spawn_awaited(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Start a background task, and delay the run's normal end until the task's result is recorded."""
        self._awaited = [*(task for task in self._awaited if not task.done()), self.spawn(work, name)]

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self.fail(task.exception())

    def fail(self, error: BaseException | None) -> None:
        """End the run with an error, bypassing the controller. `run` raises the first such error."""
        if self._error is None:
            self._error = error
        self.stop(EndReason.FAILED)

    def stop(self, reason: EndReason) -> None:
        """End the run as soon as possible."""
        if self._end_reason is None:
            self._end_reason = reason
        self._wake.set()

    async def caught_up(self) -> None:
        """Wait until the currently queued events have been handled."""
        last = self._inbox[-1] if self._inbox else None
        while any(event is last for event in self._inbox):
            await asyncio.sleep(0)

    async def run(
        self,
        ports: Ports,
        begins: ev.RunStarted,
        *,
        wind_down: Callable[[EndReason, BaseException | None], Awaitable[None]] | None = None,
    ) -> EndReason:
        """Handle events until the run ends, and return the reason, or raise the error that failed it.

        Args:
            begins: The first event.
            wind_down: Called with the reason and error after the last event, before background tasks are
                cancelled.
        """
        self._inbox.appendleft(begins)
        may_be_stalled = (
            # Whether a metrics poll or an idle period has produced no events. Policies may wait for either.
            False
        )
        try:
            while self._end_reason is None:
                try:
                    may_be_stalled = self._handle_burst(ports) or may_be_stalled
                except Exception as error:  # A policy or port failed. End the record cleanly here.
                    self.fail(error)
                self._check_end(may_be_stalled)
                if self._end_reason is None and not self._inbox:
                    may_be_stalled = not await self._wait()
                else:
                    may_be_stalled = False
                    await asyncio.sleep(0)  # Yield to ports and signal handlers even if events keep coming.
            try:
                self._finish(self._end_reason)
            except Exception as error:  # A policy may fail on the last event too.
                self.fail(error)
            if wind_down is not None:
                await wind_down(self._end_reason, self._error)
        finally:
            self._over = True
            await self._cancel_tasks()
        if self._error is not None:
            raise self._error
        return self._end_reason

    async def run_aside(self, work: Coroutine[Any, Any, None]) -> EndReason | None:
        """Run `work` before or after the main loop, cancelling it if `stop` or `fail` is called.

        Return None if it completes, or the reason passed to `stop`. Raise any error passed to `fail`.
        """
        if self._over:
            self._end_reason = None
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._wake.set())
        try:
            while not task.done() and self._end_reason is None:
                self._wake.clear()
                await self._wake.wait()
        finally:
            await cancel_all([task])
        if self._error is not None:
            raise self._error
        return self._end_reason if task.cancelled() else task.result()

    async def _wait(self) -> bool:
        """Wait for an event or stop request, and return False on timeout."""
        self._wake.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STALL_CHECK_S):
                await self._wake.wait()
        return self._wake.is_set()

    def _handle_burst(self, ports: Ports) -> bool:
        """Handle a limited number of queued events, and return whether the last was `MetricsSampled`."""
        event: ev.Event | None = None
        count = min(len(self._inbox), self._num_deferred + _BURST_EVENTS)
        self._num_deferred = len(self._inbox) - count
        live = self.controller.view.trajectories
        for _ in range(count):
            if self._end_reason is not None:
                break
            event = self._inbox.popleft()
            if isinstance(event, _FROM_EPISODES) and event.trajectory_id not in live:
                continue  # The trajectory was dropped while this event was queued.
            step = self._handle(event)
            for action_id, action in enumerate(step.actions, step.first_action_id):
                dispatch(ports, ActionId(action_id), action)
            if self.controller.follow_up is not None:
                self.emit(self.controller.follow_up)
            self._on_step(step)
        return isinstance(event, ev.MetricsSampled)

    def _handle(self, event: ev.Event) -> Step:
        self._deciding = True
        step = self.controller.handle(self._clock.now_s(), event)
        self._deciding = False
        self._record(step)
        return step

    def _check_end(self, asked_again: bool) -> None:
        if self._end_reason is not None or self._inbox:
            return
        if not all(task.done() for task in self._awaited):
            return
        reason = self.controller.end_reason()
        if reason is None and asked_again and self.controller.is_stalled():
            reason = EndReason.STALLED
        self._end_reason = reason

    def _finish(self, reason: EndReason) -> None:
        """Send the run's last event, `RunEnding`, to the scheduling controller and record the result.

        Do nothing if the controller raised on an earlier event, because its state is then half updated.
        """
        if not self._deciding:
            self._on_step(self._handle(ev.RunEnding(reason)))

    async def _cancel_tasks(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks and (late := (await asyncio.wait(tasks, timeout=CANCEL_S))[1]):
            names = ", ".join(sorted(task.get_name() for task in late)[:5])
            logging.getLogger(__name__).warning(
                "warning: shutdown: %d tasks did not end within %g s: %s", len(late), CANCEL_S, names
            )
