"""A plan: how the GPUs of a run are shared between its trainer and its serving replicas."""

from collections import Counter
from dataclasses import dataclass

from libra.core.errors import UserError
from libra.cost.training.layout import TrainLayout


@dataclass(frozen=True, slots=True)
class Plan:
    """See the module. rollout_tp: TP degree of each replica, largest first; GPUs that it names none for stay idle."""

    train: TrainLayout
    rollout_tp: tuple[int, ...]

    def __post_init__(self) -> None:
        if not self.rollout_tp or min(self.rollout_tp) < 1:
            raise UserError(f"a plan needs at least one replica of at least one GPU, not {self.rollout_tp}")
        if list(self.rollout_tp) != sorted(self.rollout_tp, reverse=True):
            raise UserError(f"a plan lists its replicas largest first, not {self.rollout_tp}")

    @property
    def train_gpus(self) -> int:
        """GPUs of the trainer."""
        return self.train.num_gpus

    @property
    def rollout_gpus(self) -> int:
        """GPUs of all replicas."""
        return sum(self.rollout_tp)

    @property
    def num_gpus(self) -> int:
        """GPUs that it uses."""
        return self.train_gpus + self.rollout_gpus

    def __str__(self) -> str:
        """`32 train (TP 4 x DP 8), 16 roll out (2 x TP 4, 4 x TP 2)`."""
        replicas = ", ".join(f"{num} x TP {tp}" for tp, num in Counter(self.rollout_tp).items())
        return f"{self.train_gpus} train ({self.train}), {self.rollout_gpus} roll out ({replicas})"
