"""How much rollout a pipeline still wants. It lasts: known from the signal before a rollout until it is closed.

Four states are distinct. *Unknown*: nobody has said anything yet. *Open*: so many trajectories are wanted. *Closed*:
none, until the next signal. *Paused*: all wait for tools.
Who has no open demand needs no GPUs for rollout and gives them to whoever has.

There is one unit, the trajectory. Pipelines compare by what theirs cost, `gpu_s_each`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from libra.core.ids import Place, Word
from libra.core.views import ClusterView

DEMAND_UNIT: Final = "trajectories"


class DemandState(Word):
    """See the module."""

    UNKNOWN = "unknown"
    OPEN = "open"
    CLOSED = "closed"
    PAUSED = "paused"


_OPEN: Final = DemandState.OPEN  # see `Word`


@dataclass(slots=True)
class Demand:
    """Of one pipeline.

    rollout_id: of the rollout that was opened or closed last. target, completed: its trajectories. gpu_s_each:
    GPU-seconds that one is expected to take. reported: progress has come since it was opened. served: a rank has
    served since then.
    """

    state: DemandState = DemandState.UNKNOWN
    rollout_id: int = -1
    target: int = 0
    completed: int = 0
    gpu_s_each: float = 1.0
    reported: bool = False
    served: bool = False

    def open(self, rollout_id: int, target: int, gpu_s_each: float) -> None:
        """A rollout is about to begin. One that is not newer than the last is known already."""
        if rollout_id <= self.rollout_id:
            return
        self.state, self.rollout_id = DemandState.OPEN, rollout_id
        self.target, self.completed, self.gpu_s_each = target, 0, gpu_s_each
        self.reported = self.served = False

    def report(self, rollout_id: int, completed: int, target: int) -> None:
        """Progress of a rollout; of an old or closed one it says nothing. Neither number goes back, but the first
        target that is reported counts for what was said before.
        """
        self.open(rollout_id, target, self.gpu_s_each)
        if rollout_id == self.rollout_id and (self.is_open or self.state is DemandState.PAUSED):
            self.target = max(self.target, target) if self.reported else target
            self.completed = max(self.completed, completed)
            self.reported = True

    def close(self, rollout_id: int) -> None:
        """This rollout is over; a newer one is not."""
        if rollout_id >= self.rollout_id:
            self.state, self.rollout_id = DemandState.CLOSED, rollout_id

    def pause(self, is_paused: bool) -> None:
        """Pause an open demand, or open a paused one again. No effect on any other."""
        if self.state in (DemandState.OPEN, DemandState.PAUSED):
            self.state = DemandState.PAUSED if is_paused else DemandState.OPEN

    @property
    def is_open(self) -> bool:
        """Somebody waits for trajectories."""
        return self.state is _OPEN

    @property
    def remaining(self) -> int:
        """Trajectories that are still to come; 0 unless it is open."""
        return self.target - self.completed if self.state is _OPEN and self.target > self.completed else 0

    @property
    def remaining_gpu_s(self) -> float:
        """The same in GPU-seconds."""
        return self.remaining * self.gpu_s_each


class ToolWaits:
    """Pauses a pipeline's demand when all its trajectories have waited for tools for `after_s` seconds.

    later: calls its second argument after so many seconds. pause: tells the pool, as in `DemandPaused`.
    """

    def __init__(
        self,
        after_s: float,
        later: Callable[[float, Callable[[], None]], object],
        pause: Callable[[bool], None],
    ) -> None:
        self._after_s, self._later, self._pause = after_s, later, pause
        self._wait: object | None = None  # stands for the one under way
        self._is_paused = False

    def follow(self, view: ClusterView) -> None:
        """Call it after every step of the pipeline's controller."""
        if not 0 < view.num_active == view.count(Place.IN_TOOL):
            self._wait = None
            if self._is_paused:
                self._is_paused = False
                self._pause(False)
        elif self._wait is None:
            wait = self._wait = object()
            self._later(self._after_s, lambda: self._waited(wait))

    def _waited(self, wait: object) -> None:
        if wait is self._wait:
            self._is_paused = True
            self._pause(True)
