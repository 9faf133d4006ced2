"""Tracking of a pipeline's rollout demand: how many trajectories it still needs from a shared GPU pool.

A pipeline opens its demand before a rollout and closes it afterwards. Without open demand, it yields its
rollout GPUs to other pipelines. Demand is always counted in trajectories, and pipelines are compared by their
GPU-seconds per trajectory.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from libra.core.ids import Place, Word
from libra.core.views import ClusterView

DEMAND_UNIT: Final = "trajectories"


class DemandState(Word):
    """Whether a pipeline currently needs rollout GPUs.

    Attributes:
        UNKNOWN: The pipeline has not reported yet.
        OPEN: It needs trajectories.
        CLOSED: It needs none until its next rollout.
        PAUSED: All its trajectories are waiting for tools.
    """

    UNKNOWN = "unknown"
    OPEN = "open"
    CLOSED = "closed"
    PAUSED = "paused"


_OPEN: Final = DemandState.OPEN  # Cached, because enum member lookup is slow (see `Word`).


@dataclass(slots=True)
class Demand:
    """The number of trajectories that one pipeline needs in its current rollout, and its progress.

    Attributes:
        rollout_id: The rollout most recently opened or closed.
        target, completed: That rollout's required and finished trajectories.
        gpu_s_each: The expected GPU-seconds per trajectory.
        reported: Whether progress has been reported since the rollout opened.
        served: Whether a replica has been active since the rollout opened.
    """

    state: DemandState = DemandState.UNKNOWN
    rollout_id: int = -1
    target: int = 0
    completed: int = 0
    gpu_s_each: float = 1.0
    reported: bool = False
    served: bool = False

    def open(self, rollout_id: int, target: int, gpu_s_each: float) -> None:
        """Start tracking a new rollout. Ignore it unless `rollout_id` is newer than the last.

        A rollout that is not newer is already known.
        """
        if rollout_id <= self.rollout_id:
            return
        self.state, self.rollout_id = DemandState.OPEN, rollout_id
        self.target, self.completed, self.gpu_s_each = target, 0, gpu_s_each
        self.reported = self.served = False

    def report(self, rollout_id: int, completed: int, target: int) -> None:
        """Record a rollout's progress, ignoring reports for old or closed rollouts.

        A report for a newer rollout opens that rollout. The first report replaces the initial `target`. After
        that, `target` and `completed` can only grow.
        """
        self.open(rollout_id, target, self.gpu_s_each)
        if rollout_id == self.rollout_id and (self.is_open or self.state is DemandState.PAUSED):
            self.target = max(self.target, target) if self.reported else target
            self.completed = max(self.completed, completed)
            self.reported = True

    def close(self, rollout_id: int) -> None:
        """Mark a rollout as finished, unless a newer rollout is already known."""
        if rollout_id >= self.rollout_id:
            self.state, self.rollout_id = DemandState.CLOSED, rollout_id

    def pause(self, is_paused: bool) -> None:
        """Pause or resume the pipeline's demand for rollout GPUs. Do nothing unless a rollout is in progress."""
        if self.state in (DemandState.OPEN, DemandState.PAUSED):
            self.state = DemandState.PAUSED if is_paused else DemandState.OPEN

    @property
    def is_open(self) -> bool:
        """Whether the pipeline currently needs rollout GPUs."""
        return self.state is _OPEN

    @property
    def remaining(self) -> int:
        """The number of trajectories still needed, or 0 unless the pipeline currently needs rollout GPUs."""
        return self.target - self.completed if self.state is _OPEN and self.target > self.completed else 0

    @property
    def remaining_gpu_s(self) -> float:
        """The expected GPU-seconds for the remaining trajectories."""
        return self.remaining * self.gpu_s_each


class ToolWaits:
    """Pauses a pipeline's demand for rollout GPUs once all its trajectories have waited `after_s` for tools.

    Args:
        later: Schedules a callback after a delay in seconds.
        pause: Notifies the pool of a pause (true) or resumption (false), as in `DemandPaused`.
    """

    def __init__(
        self,
        after_s: float,
        later: Callable[[float, Callable[[], None]], object],
        pause: Callable[[bool], None],
    ) -> None:
        self._after_s, self._later, self._pause = after_s, later, pause
        self._wait: object | None = None  # Identifies the current wait.
        self._is_paused = False

    def follow(self, view: ClusterView) -> None:
        """Schedule a pause of the pipeline's GPU demand if all active trajectories are waiting for tools.

        Otherwise, cancel any scheduled pause and resume the demand. Call this after every controller step.
        """
        if not 0 < view.num_active == view.count(Place.IN_TOOL):
            self._wait = None
            if self._is_paused:
                self._is_paused = False
                self._pause(False)
        elif self._wait is None:
            wait = self._wait = object()
            self._later(self._after_s, lambda: self._on_timeout(wait))

    def _on_timeout(self, wait: object) -> None:
        if wait is self._wait:
            self._is_paused = True
            self._pause(True)
