"""A helper for recovery policies that drops failed episodes and stops the run if too many fail."""

from collections import deque
from collections.abc import Iterable

from libra.core import events as ev
from libra.core.actions import Action, DropTrajectory, StopRun
from libra.core.ids import DropReason, TrajectoryId


class FailureRate:
    """Stops the run when more than `max_rate * window` of the last `window` episodes have failed.

    An episode has failed if it could not start, or ended with an error instead of a reward. That includes an
    error that the model's answer caused, although such an episode is trained on.
    """

    def __init__(self, max_rate: float, window: int) -> None:
        self._max_rate = max_rate
        self._window = window
        self._num_ended = 0
        self._failed: deque[int] = deque()  # The sequence numbers of recently failed episodes.

    def on_finished(self, event: ev.TrajectoryFinished | ev.TrajectoryScored) -> Iterable[Action]:
        """Count a finished episode, and drop it if it has an error instead of a reward."""
        if event.error:
            return self.on_failed(event.trajectory_id, DropReason.ENVIRONMENT_FAILED, event.error)
        if isinstance(event, ev.TrajectoryScored) and event.fault:
            return self._count_failure(event.fault)
        self._num_ended += 1
        return ()

    def on_failed(self, trajectory_id: TrajectoryId, reason: DropReason, error: str) -> Iterable[Action]:
        """Count and drop a failed episode, and stop the run if the failure rate is too high."""
        return (DropTrajectory(trajectory_id, reason, error), *self._count_failure(error))

    def _count_failure(self, error: str) -> Iterable[Action]:
        self._num_ended += 1
        failed = self._failed
        failed.append(self._num_ended)
        while failed[0] <= self._num_ended - self._window:
            failed.popleft()
        if len(failed) / self._window <= self._max_rate:
            return ()
        why = (
            f"{len(failed)} of the last {min(self._window, self._num_ended)} episodes failed, the last with: "
            f"{error}. Fix that, or raise policies.recovery.max_failure_rate ({self._max_rate:g}); the same "
            "command then resumes"
        )
        return (StopRun(why),)
