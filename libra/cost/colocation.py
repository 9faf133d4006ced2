"""Memory and time that it costs a trainer and its engines to take turns on the same GPUs.

Between steps the trainer keeps its weights on the GPU, frees its gradients and holds its optimizer state in host
memory. Engines sleep at vLLM's level 2, which discards their weights and KV cache. They wake from a snapshot of the
whole model that the trainer places on each GPU, or from disk where that snapshot does not fit.
"""

from dataclasses import dataclass, replace
from functools import cached_property

from libra.cost.collectives import Fabric, Group
from libra.cost.sync import SyncCost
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
    """

    transitions: TransitionCost
    layout: TrainLayout
    min_tp: int
    dedicated: bool = False

    @cached_property
    def _memory(self) -> TrainMemory:
        return train_memory(self.transitions.sync.model, self.layout)

    @property
    def resident_gib(self) -> float:
        """What the idle trainer keeps on each GPU."""
        return self._memory.weights_gib + self._memory.workspace_gib

    @property
    def uses_ipc(self) -> bool:
        """Whether weights pass through GPU memory rather than the disk."""
        sync = self.transitions.sync
        needed_gib = self.resident_gib + sync.weights_gib * (1 + 1 / self.min_tp)
        return sync.config.mode != "disk" and needed_gib <= sync.gpu.memory_gib

    def offload_s(self) -> float:
        """Added to each train step: optimizer state and reference model travel to the GPU and back.

        State that the layout offloads is left out, because the train step's own time includes its copies.
        """
        sync = self.transitions.sync
        moved_gib = self._memory.optimizer_gib + self._memory.reference_gib
        rates = (sync.config.h2d_gib_per_s, sync.config.d2h_gib_per_s)
        return sum(moved_gib / sync.host_copy_gib_per_s(rate) for rate in rates)

    def publish_s(self) -> float:
        """For all replicas; a folder on the disk serves both kinds."""
        sync = self.transitions.sync
        twice = self.dedicated and sync.config.mode != "disk"
        return self._share_s() + (sync.publish_s(self.layout.num_gpus) if twice else 0.0)

    def _share_s(self) -> float:
        """Every rank gathers the whole model from the ranks that hold its other shards."""
        sync = self.transitions.sync
        if not self.uses_ipc:
            return self._on_disk.publish_s(self.layout.num_gpus)
        shards = self.layout.pp * max(self.layout.tp, self.layout.ep * self.layout.etp)
        group = Group(shards, min(shards, sync.gpus_per_node))
        return self._copy_s + Fabric(sync.gpu, sync.gpus_per_node).all_gather_s(
            sync.model.weight_bytes, group
        )

    def wake_s(self, tp: int) -> float:
        """A replica maps its memory again and loads its shard of the weights."""
        load_s = self._copy_s / tp if self.uses_ipc else self._on_disk.load_s(tp)
        return self.transitions.wake_s(tp, 2) + load_s

    @property
    def _copy_s(self) -> float:
        """Reading and writing all weights once, within one GPU."""
        sync = self.transitions.sync
        return 2 * sync.model.weight_bytes / sync.gpu.memory_bytes_per_s

    @property
    def _on_disk(self) -> SyncCost:
        sync = self.transitions.sync
        return replace(sync, config=replace(sync.config, mode="disk"))
