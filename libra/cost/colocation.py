"""Memory and time that it costs a trainer and its engines to take turns on the same GPUs.

Between steps the trainer keeps its weights on the GPU and frees its gradients. The generic trainer also moves its
optimizer state to host memory, and Libra's leaves it where the layout has it. Engines sleep at vLLM's level 2, which
discards their weights and KV cache. When they wake, the trainer hands them the weights bucket by bucket in GPU
memory, unless the sync mode is `disk`. Where both fit a GPU, engines may only pause, and nobody frees anything.
"""

from dataclasses import dataclass
from functools import cached_property

from libra.cost.training.layout import TrainLayout
from libra.cost.training.memory import TrainMemory, train_memory
from libra.cost.transitions import TransitionCost


def share_beside_trainer(utilization: float, gpu_gib: float, resident_gib: float) -> float:
    """The share of a whole GPU that an engine takes: `utilization` of what the idle trainer leaves."""
    return round(utilization * max(0.0, 1.0 - resident_gib / gpu_gib), 4)


@dataclass(frozen=True)
class ColocationCost:
    """Costs of one cycle. min_tp: the smallest TP size among the shared replicas, whose GPUs hold the largest shard.

    dedicated: there are also replicas on other GPUs, which load weights as in a split cluster.
    pauses: the shared replicas pause instead of sleeping.
    """

    transitions: TransitionCost
    layout: TrainLayout
    min_tp: int
    dedicated: bool = False
    pauses: bool = False

    @cached_property
    def _memory(self) -> TrainMemory:
        return train_memory(self.transitions.sync.model, self.layout)

    @property
    def resident_gib(self) -> float:
        """What the idle trainer keeps on each GPU."""
        memory = self._memory
        if self.pauses:
            return memory.total_gib
        return memory.weights_gib + memory.workspace_gib + memory.optimizer_gib * self._keeps_optimizer

    @property
    def _keeps_optimizer(self) -> bool:
        return self.layout.implementation == "libra"

    @property
    def uses_ipc(self) -> bool:
        """Whether weights pass through GPU memory rather than the disk."""
        return self.transitions.sync.config.mode != "disk"

    def offload_s(self) -> float:
        """Added to each train step: optimizer state and reference model travel to the GPU and back.

        State that the layout offloads is left out, because the train step's own time includes its copies.
        """
        if self.pauses:
            return 0.0
        sync = self.transitions.sync
        moved_gib = self._memory.optimizer_gib * (not self._keeps_optimizer) + self._memory.reference_gib
        rates = (sync.config.h2d_gib_per_s, sync.config.d2h_gib_per_s)
        return sum(moved_gib / sync.host_copy_gib_per_s(rate) for rate in rates)

    def publish_s(self) -> float:
        """Time to publish for all replicas. A handover prepares nothing, and a folder serves both kinds."""
        sync = self.transitions.sync
        return sync.publish_s(self.layout.num_gpus) if self.dedicated or not self.uses_ipc else 0.0

    def sleep_s(self, tp: int) -> float:
        """An idle replica gives way to the trainer."""
        return self.transitions.config.pause_s if self.pauses else self.transitions.sleep_s(tp, 2)

    def wake_s(self, tp: int) -> float:
        """A replica maps its memory again and loads the weights. All that wake together share one handover."""
        sync = self.transitions.sync
        load_s = sync.handover_s(self.layout) if self.uses_ipc else sync.load_s(tp)
        ready_s = self.transitions.config.resume_s if self.pauses else self.transitions.wake_s(tp, 2)
        return ready_s + load_s
