"""Decides when to checkpoint: at the step interval, after much unsaved work, near the time limit and at the end."""

import asyncio
import math
from collections.abc import Callable, Coroutine
from typing import Any, Final

from executor.storage.checkpoints import Checkpoints, Progress, SavingTrainer

_MAX_UNSAVED_S: Final = 900.0
_MAX_PAUSE_FRACTION: Final = 0.05
REQUEUE_S: Final = 60.0
"""The allocation time reserved for closing the record, stopping all processes and requeuing."""
_STEP_FACTOR: Final = 3.0
_WRITE_FACTOR: Final = 2.0
"""The next step and the next write may take this many times as long as the longest one so far."""


class Saver:
    """Decides after each train step whether to write a checkpoint, and writes it in the background.

    Args:
        sync_record: Flushes the run's record, so that it is never behind a checkpoint.

    Attributes:
        time_left_s: Returns the Slurm allocation's remaining time, without blocking.
    """

    def __init__(
        self,
        checkpoints: Checkpoints,
        trainer: SavingTrainer,
        progress: Progress,
        sync_record: Callable[[], None],
        spawn: Callable[[Coroutine[Any, Any, None], str], object],
    ) -> None:
        self._checkpoints, self._trainer, self._progress = checkpoints, trainer, progress
        self._sync_record, self._spawn = sync_record, spawn
        self._now = asyncio.get_running_loop().time
        self.time_left_s: Callable[[], float] = lambda: math.inf
        self.start()

    def start(self) -> None:
        """Start the timer that measures work since the last checkpoint. Call this when the training loop starts."""
        self._timer = SaveTimer(self._now())

    async def after_step(self) -> None:
        """Start a checkpoint if one is due, and return once the trainer has copied its state."""
        checkpoints, version = self._checkpoints, self._progress.version
        self._timer.on_step(self._now())
        is_scheduled = checkpoints.is_due(version)
        if is_scheduled or self._is_due_by_clock():
            await self._begin(is_interim=not is_scheduled)
            self._spawn(checkpoints.finish(), f"checkpoint of step {version}")

    async def save_now(self) -> None:
        """Checkpoint the last finished train step unless it is already saved, and wait for the write to finish."""
        await self._begin(is_interim=False)
        await self._checkpoints.finish()

    def _is_due_by_clock(self) -> bool:
        if self._timer.may_be_last_chance(self.time_left_s()):
            return True
        # Waiting for the previous write would pause training for longer than the timer assumes.
        may_save = self._checkpoints.is_periodic and not self._checkpoints.is_writing
        return may_save and self._timer.is_overdue(self._now())

    async def _begin(self, *, is_interim: bool) -> None:
        await self._checkpoints.finish()
        if self._checkpoints.has(self._progress.version):
            return
        self._sync_record()
        began_s = self._now()
        writing = await self._checkpoints.begin(self._progress, self._trainer, is_interim=is_interim)
        self._timer.on_snapshot(began_s, self._now())
        writing.add_done_callback(lambda _: self._timer.on_written(began_s, self._now()))


class SaveTimer:
    """Tracks how long train steps and checkpoints take, and the time since the last checkpoint.

    Args:
        now_s: The time at which the training loop starts. All times are on one monotonic clock.
    """

    def __init__(self, now_s: float) -> None:
        self._saved_s = self._stepped_s = now_s
        self._longest_step_s = self._longest_write_s = self._pause_s = 0.0

    def on_step(self, now_s: float) -> None:
        """Record the end of a train step. Its duration includes the wait for its batch."""
        self._longest_step_s = max(self._longest_step_s, now_s - self._stepped_s)
        self._stepped_s = now_s

    def on_snapshot(self, began_s: float, now_s: float) -> None:
        """Record that training paused from `began_s` until now, while the trainer copied its state."""
        self._saved_s, self._pause_s = now_s, now_s - began_s

    def on_written(self, began_s: float, now_s: float) -> None:
        """Record that the save that began at `began_s` is complete."""
        self._longest_write_s = max(self._longest_write_s, now_s - began_s)

    def is_overdue(self, now_s: float) -> bool:
        """Return whether enough time has passed since the last checkpoint to justify pausing training for another.

        unsaved >= MAX_UNSAVED_S  and  pause / (unsaved + pause) <= MAX_PAUSE_FRACTION
        """
        unsaved_s = now_s - self._saved_s
        is_cheap = self._pause_s <= _MAX_PAUSE_FRACTION * (unsaved_s + self._pause_s)
        return unsaved_s >= _MAX_UNSAVED_S and is_cheap

    def may_be_last_chance(self, time_left_s: float) -> bool:
        """Return whether the Slurm allocation may end before another step can be trained and checkpointed.

        The trainer cannot save during a step, so Slurm's warning of the time limit can come too late.
        """
        needed_s = _STEP_FACTOR * self._longest_step_s + _WRITE_FACTOR * self._longest_write_s
        return time_left_s < needed_s + REQUEUE_S
