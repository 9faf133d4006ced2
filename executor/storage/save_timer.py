"""Decides when the clock calls for a checkpoint, in addition to `executor.checkpoint.interval_steps`."""

from typing import Final

MAX_UNSAVED_S: Final = 900.0
MAX_PAUSE_FRACTION: Final = 0.05
REQUEUE_S: Final = 60.0
"""The allocation time reserved for closing the record, stopping all processes and requeuing."""
_STEP_FACTOR: Final = 3.0
_WRITE_FACTOR: Final = 2.0
"""The next step and the next write may take this many times as long as the longest one so far."""


class SaveTimer:
    """Tracks how long an attempt's steps and saves take, and how much of its work is unsaved.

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
        """Return whether enough work is unsaved to justify the pause of a save.

        unsaved >= MAX_UNSAVED_S  and  pause / (unsaved + pause) <= MAX_PAUSE_FRACTION
        """
        unsaved_s = now_s - self._saved_s
        is_cheap = self._pause_s <= MAX_PAUSE_FRACTION * (unsaved_s + self._pause_s)
        return unsaved_s >= MAX_UNSAVED_S and is_cheap

    def may_be_last_chance(self, time_left_s: float) -> bool:
        """Return whether the allocation may end before another step has been trained and saved.

        The trainer cannot save during a step, so Slurm's warning of the time limit can come too late.
        """
        needed_s = _STEP_FACTOR * self._longest_step_s + _WRITE_FACTOR * self._longest_write_s
        return time_left_s < needed_s + REQUEUE_S
