"""A plan: how the GPUs of a run are shared between its trainer and its serving replicas."""

from dataclasses import dataclass

from libra.core._layouts import AttentionDp, counted_layouts
from libra.core.errors import UserError
from libra.cost.training.layout import TrainLayout


@dataclass(frozen=True, slots=True)
class Plan:
    """See the module. rollout_tp: GPUs of each replica, largest first; GPUs that it names none for stay idle.

    attention_dp: those of these sizes that are not plain TP, each with its data-parallel ranks.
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
        replicas = ", ".join(counted_layouts(self.rollout_tp, self.attention_dp))
        return f"{self.train_gpus} train ({self.train}), {self.rollout_gpus} roll out ({replicas})"
