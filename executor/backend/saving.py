"""Starts a training attempt's checkpoints: on schedule, by the clock, and when the run ends."""

import asyncio
import math
from collections.abc import Callable, Coroutine
from typing import Any

from executor.storage.checkpoints import Checkpoints, Progress, SavingTrainer
from executor.storage.save_timer import SaveTimer


class Saver:
    """Decides after each train step whether to write a checkpoint, and writes it in the background.

    Args:
        sync_record: Flushes the run's record, so that it is never behind a checkpoint.

    Attributes:
        time_left_s: Returns the allocation's remaining time, without blocking.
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
        """Start counting unsaved work. Call this when the training loop starts."""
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
        """Write a checkpoint of the last finished step unless it has one, and wait until it is complete."""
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
