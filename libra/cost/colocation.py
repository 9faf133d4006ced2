"""The memory and time costs of colocation, in which a trainer and engines alternate on the same GPUs.

Between steps, the trainer keeps its weights on the GPU and frees its gradients. Stock Megatron-Core
(`generic`) also offloads its optimizer state to the host. Libra's trainer does so only if its layout
specifies offload.

During training, engines use vLLM's sleep level 2, which discards weights and KV cache (level 1 with LoRA).
Waking engines receive the weights in buckets through GPU memory, unless the sync mode is `disk`. If trainer
and engine fit on a GPU together, engines may just pause, and no memory is freed.
"""

from dataclasses import dataclass
from functools import cached_property

from libra.cost.training.layout import TrainLayout
from libra.cost.training.memory import TrainMemory, train_memory
from libra.cost.transitions import TransitionCost


def share_beside_trainer(utilization: float, gpu_gib: float, resident_gib: float) -> float:
    """Return the fraction of a GPU's total memory that a colocated engine may use.

    The engine gets the fraction `utilization` of the memory left after the idle trainer's `resident_gib`.
    """
    return round(utilization * max(0.0, 1.0 - resident_gib / gpu_gib), 4)


@dataclass(frozen=True)
class ColocationCost:
    """The costs of switching shared GPUs from rollout to training and back.

    Attributes:
        min_tp: The smallest TP size among the colocated replicas, which gives the largest shard per GPU.
        dedicated: Whether there are also replicas on other GPUs, which load weights as in a disaggregated
            cluster.
        pauses: Whether colocated replicas pause instead of sleeping.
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
        """The memory that the idle trainer keeps on each GPU."""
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
        """Return the time per train step to copy optimizer state and reference model to the GPU and back.

        The time is 0 if engines only pause. Offloading configured in the trainer's layout is not counted,
        because the train step time already includes it.
        """
        if self.pauses:
            return 0.0
        sync = self.transitions.sync
        moved_gib = self._memory.optimizer_gib * (not self._keeps_optimizer) + self._memory.reference_gib
        rates = (sync.config.h2d_gib_per_s, sync.config.d2h_gib_per_s)
        return sum(moved_gib / sync.host_copy_gib_per_s(rate) for rate in rates)

    def publish_s(self) -> float:
        """Return the time for the trainer to make new weights available to all replicas.

        The time is 0 if all replicas are colocated and receive the weights through GPU memory. One copy on
        disk serves both colocated and dedicated replicas.
        """
        sync = self.transitions.sync
        return sync.publish_s(self.layout.num_gpus) if self.dedicated or not self.uses_ipc else 0.0

    def sleep_s(self, tp: int) -> float:
        """Return the time for an idle replica to sleep or pause, so that the trainer can run."""
        return self.transitions.config.pause_s if self.pauses else self.transitions.sleep_s(tp, 2)

    def wake_s(self, tp: int) -> float:
        """Return the time for a colocated replica to wake or resume and load the new weights.

        Replicas that wake together share one weight transfer.
        """
        sync = self.transitions.sync
        load_s = sync.handover_s(self.layout) if self.uses_ipc else sync.load_s(tp)
        ready_s = self.transitions.config.resume_s if self.pauses else self.transitions.wake_s(tp, 2)
        return ready_s + load_s
