"""How much rollout a pipeline still wants. It lasts: known from the signal before a rollout until it is closed.

Three states are distinct. *Unknown*: nobody has said anything yet. *Open*: so many trajectories are wanted. *Closed*:
none, until the next signal. Who has no open demand needs no GPUs for rollout and gives them to whoever has.

There is one unit, the trajectory. Pipelines compare by what theirs cost, `gpu_s_each`.
"""

from dataclasses import dataclass
from typing import Final

from libra.core.ids import Word

DEMAND_UNIT: Final = "trajectories"


class DemandState(Word):
    """See the module."""

    UNKNOWN = "unknown"
    OPEN = "open"
    CLOSED = "closed"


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
        if rollout_id == self.rollout_id and self.is_open:
            self.target = max(self.target, target) if self.reported else target
            self.completed = max(self.completed, completed)
            self.reported = True

    def close(self, rollout_id: int) -> None:
        """This rollout is over; a newer one is not."""
        if rollout_id >= self.rollout_id:
            self.state, self.rollout_id = DemandState.CLOSED, rollout_id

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
