"""The real driver: one asyncio loop, one inbox, the wall clock.

    event -> controller.handle -> record -> dispatch -> ports -> (later) event

Ports run as tasks of the same loop and report through `emit`; events are handled one after another, in the order of
emission, each to the end. What the simulator's driver does with a heap of future events is here left to the world.
However a run ends, what was decided is recorded, and the record replays: a controller that broke is asked no more.
There is no branch on which world it is: `libra.core.ports.dispatch` carries out the actions in both.
"""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from executor.system.clock import WallClock
from libra.controller import Controller
from libra.core import events as ev
from libra.core.ids import ActionId, EndReason
from libra.core.ports import Ports, dispatch
from libra.core.step import Step

STALL_CHECK_S: Final = 5.0
"""How often a run without events is looked at: it may be stuck, or past its time limit."""
CANCEL_S: Final = 60.0
"""How long a run that has ended waits for its cancelled tasks. A user's tool may ignore its cancellation."""
_FROM_EPISODES: Final = (ev.ToolReturned, ev.TrajectoryFinished, ev.TrajectoryScored)
_BURST_EVENTS: Final = 8
"""New events handled before other tasks get a turn, so that a batch's arrivals do not hold up a call to an engine.
The others wait for one turn only, so a busy loop cannot starve the inbox."""


class ExecutorDriver:
    """One run. `record` is called with every step, `on_step` after its actions were carried out."""

    def __init__(
        self,
        controller: Controller,
        clock: WallClock,
        record: Callable[[Step], None],
        on_step: Callable[[Step], None] = lambda step: None,
    ) -> None:
        self._controller = controller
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
        self._deciding = False  # left true where the controller raised
        self._over = False

    @property
    def controller(self) -> Controller:
        """What decides, for status lines."""
        return self._controller

    def emit(self, event: ev.Event) -> None:
        """Queue an event. Only from the loop's own thread; never blocks."""
        self._inbox.append(event)
        self._wake.set()

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run a port's task. An exception that it lets out ends the run: a port that broke has told nobody."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        if (
            self._over
        ):  # an engine that is still being stopped has ended a turn: nobody waits for what follows
            task.cancel()
        return task

    def spawn_awaited(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """`spawn`, of work whose event belongs in the record: a run that is done waits for it."""
        self._awaited = [*(task for task in self._awaited if not task.done()), self.spawn(work, name)]

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self.fail(task.exception())

    def fail(self, error: BaseException | None) -> None:
        """End the run for an error that no event stands for; `run` raises the first one."""
        if self._error is None:
            self._error = error
        self.stop(EndReason.FAILED)

    def stop(self, reason: EndReason) -> None:
        """End the run at the next chance."""
        if self._end_reason is None:
            self._end_reason = reason
        self._wake.set()

    async def caught_up(self) -> None:
        """Returns when the events that are queued now have been handled."""
        last = self._inbox[-1] if self._inbox else None
        while any(event is last for event in self._inbox):
            await asyncio.sleep(0)

    async def run(
        self,
        ports: Ports,
        begins: ev.RunStarted,
        *,
        max_run_s: float = float("inf"),
        wind_down: Callable[[EndReason, BaseException | None], Awaitable[None]] | None = None,
    ) -> EndReason:
        """Run to the end and return why it ended. Raises what made it fail. begins: the first event.

        wind_down: gets the reason and the error after the last event, before the ports' tasks are cancelled.
        """
        self._inbox.appendleft(begins)
        asked_again = (
            False  # a poll, or a while without events, has led to nothing: policies may wait for either
        )
        try:
            while self._end_reason is None:
                try:
                    asked_again = self._handle_burst(ports) or asked_again
                except Exception as error:  # of a policy or a port: the record ends here, in order
                    self.fail(error)
                self._check_end(max_run_s, asked_again)
                if self._end_reason is None and not self._inbox:
                    asked_again = not await self._wait(max_run_s)
                else:
                    asked_again = False
                    await asyncio.sleep(0)  # ports and signals get their turn, also where events beget events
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
        """Run `work` before or after `run`. `stop` cancels it and its reason is returned; `fail` makes this raise."""
        if self._over:
            self._end_reason = None
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._wake.set())
        try:
            while not task.done() and self._end_reason is None:
                self._wake.clear()
                await self._wake.wait()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        if self._error is not None:
            raise self._error
        return self._end_reason if task.cancelled() else task.result()

    async def _wait(self, max_run_s: float) -> bool:
        """Whether something came, and not only time passed."""
        self._wake.clear()
        with contextlib.suppress(TimeoutError):
            left_s = max(0.0, max_run_s - self._clock.now_s())
            # Not `wait_for`, which before Python 3.12 loses a cancellation that comes together with an event.
            async with asyncio.timeout(min(STALL_CHECK_S, left_s)):
                await self._wake.wait()
        return self._wake.is_set()

    def _handle_burst(self, ports: Ports) -> bool:
        """Handle the first of what is there now; whether a poll was the last of it."""
        event: ev.Event | None = None
        count = min(len(self._inbox), self._num_deferred + _BURST_EVENTS)
        self._num_deferred = len(self._inbox) - count
        live = self._controller.view.trajectories
        for _ in range(count):
            if self._end_reason is not None:
                break
            event = self._inbox.popleft()
            if isinstance(event, _FROM_EPISODES) and event.trajectory_id not in live:
                continue  # It was dropped while this event waited.
            step = self._handle(event)
            for action_id, action in enumerate(step.actions, step.first_action_id):
                dispatch(ports, ActionId(action_id), action)
            if self._controller.follow_up is not None:
                self.emit(self._controller.follow_up)
            self._on_step(step)
        return isinstance(event, ev.MetricsSampled)

    def _handle(self, event: ev.Event) -> Step:
        self._deciding = True
        step = self._controller.handle(self._clock.now_s(), event)
        self._deciding = False
        self._record(step)
        return step

    def _check_end(self, max_run_s: float, asked_again: bool) -> None:
        if self._end_reason is not None:
            return
        reason = None
        if not self._inbox:
            reason = self._controller.end_reason()
            if self._clock.now_s() < max_run_s and not all(task.done() for task in self._awaited):
                return
            if reason is None and asked_again and self._controller.is_stalled():
                reason = EndReason.STALLED
        if reason is None and self._clock.now_s() >= max_run_s:
            reason = EndReason.TIME_LIMIT
        self._end_reason = reason

    def _finish(self, reason: EndReason) -> None:
        """Record the end; a controller that broke has none, its state is that of half an event."""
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
