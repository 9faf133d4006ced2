"""The `Plan` type, which divides a run's GPUs between the trainer and the rollout replicas."""

from dataclasses import dataclass

from libra.core.errors import UserError
from libra.core.layouts import AttentionDp, counted_layouts
from libra.cost.training.layout import TrainLayout


@dataclass(frozen=True, slots=True)
class Plan:
    """A division of a run's GPUs into a trainer layout and rollout replicas. Unused GPUs stay idle.

    Attributes:
        rollout_tp: The GPU count of each replica, largest first.
        attention_dp: The replica sizes that use data-parallel attention, each with its number of DP ranks.
    """

    train: TrainLayout
    rollout_tp: tuple[int, ...]
    attention_dp: AttentionDp = ()

    def __post_init__(self) -> None:
        used = tuple(each for each in self.attention_dp if each[0] in self.rollout_tp)
        object.__setattr__(self, "attention_dp", used)
        if not self.rollout_tp or min(self.rollout_tp) < 1:
            raise UserError(f"a plan needs at least one replica of at least one GPU, not {self.rollout_tp}")
        if list(self.rollout_tp) != sorted(self.rollout_tp, reverse=True):
            raise UserError(f"a plan lists its replicas largest first, not {self.rollout_tp}")

    @property
    def train_gpus(self) -> int:
        """The number of training GPUs."""
        return self.train.num_gpus

    @property
    def rollout_gpus(self) -> int:
        """The total number of GPUs of the rollout replicas."""
        return sum(self.rollout_tp)

    @property
    def num_gpus(self) -> int:
        """The number of training and rollout GPUs combined."""
        return self.train_gpus + self.rollout_gpus

    def __str__(self) -> str:
        """Format the plan, as in `32 train (TP 4 x DP 8), 16 roll out (2 x TP 4, 4 x TP 2)`."""
        replicas = ", ".join(counted_layouts(self.rollout_tp, self.attention_dp))
        return f"{self.train_gpus} train ({self.train}), {self.rollout_gpus} roll out ({replicas})"
