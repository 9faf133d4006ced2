"""The cost model for weight sync from the trainer to the engines, based on bytes and link bandwidths.

The trainer publishes each version once. Each replica then loads it, and does not serve meanwhile. The modes
are:

- `host`: Each trainer GPU copies its shard to host memory, and each engine GPU fetches its shard over the
  network and through host memory. Transfers within a stage overlap, so the slowest link sets the time.
- `direct`: The trainer gathers the model in buckets, and one of its GPUs broadcasts each bucket to all
  waiting replicas, whose GPUs keep their shards. Training pauses meanwhile.
- `disk`: The trainer writes a checkpoint, which each replica reads. Concurrent readers each get the full
  bandwidth.
- `none`: Nothing is published, and a starting replica reads the initial weights from disk.

With LoRA, only the adapter is transferred.
"""

from dataclasses import dataclass, replace
from typing import Final, Literal

from libra.core.errors import UserError
from libra.core.ranges import not_negative, positive
from libra.cost.collectives import Fabric
from libra.cost.hardware import BF16_BYTES, GIB, Gpu, Model
from libra.cost.sourced_defaults import sourced
from libra.cost.training.layout import TrainLayout

H200: Final = "measured: H200, vLLM 0.26.0, PyTorch 2.11"
_PCIE5_BYTES_PER_S: Final = 64e9


@dataclass(frozen=True, slots=True)
class SyncCostConfig:
    """Cost model settings for weight sync."""

    mode: Literal["host", "direct", "disk", "none"] = "host"
    """How weights reach the engines: through `host` memory (simulation only), by `direct` broadcast, through
    `disk`, or `none`. This is the same setting as `executor.weight_sync.mode`.
    """
    h2d_gib_per_s: float = sourced(51.6, f"{H200}, pinned 1 GiB copies")
    """Pinned copy bandwidth from the host to one GPU."""
    d2h_gib_per_s: float = sourced(51.4, f"{H200}, pinned 1 GiB copies")
    """Pinned copy bandwidth from one GPU to the host."""
    network_gib_per_s: float = sourced(0.0, "the GPU's entry in the catalogue")
    """The network bandwidth per GPU and direction. If 0, the value from the GPU's specs is used."""
    storage_write_gib_per_s: float = sourced(
        1.5,
        "what lies between prime-rl's steps (baselines of 2026-01-15), over the weights: 1.5 to 1.75 GB/s",
    )
    """Total bandwidth for writing a checkpoint."""
    storage_read_gib_per_s: float = sourced(3.0, "assumption: twice the writing")
    """Total bandwidth for reading a checkpoint."""
    load_fixed_s: float = sourced(
        0.6, f"{H200}: waking an engine whose weights were dropped, 0.57 and 0.64 s"
    )
    """Fixed pause of an engine per weight load."""
    publish_fixed_s: float = sourced(0.5, "assumption")
    """The fixed time per weight publication, for rendezvous and metadata."""
    tensor_s: float = sourced(
        2e-4,
        "estimate: on an H200, publishing Qwen3-4B's 398 tensors and waking took 0.09 s beyond wake_fixed_s",
    )
    """The CPU time to convert and load one checkpoint tensor, in a `direct` sync or a handover to colocated
    engines. Each expert has three tensors, so this dominates for an MoE model.
    """
    stream_gib_per_s: float = sourced(
        0.0, "the executor gathers and packs on the GPU, at the speed of its links"
    )
    """The rate at which the framework gathers, stages and loads weights, in a `direct` sync or a handover to
    colocated engines. If 0, only the links limit it. The value is for PCIe 5, and is scaled down for a slower
    bus.
    """
    handover_fixed_s: float = sourced(0.0, "the executor's trainer has freed its memory when its step ends")
    """The fixed time per weight handover to colocated engines, for a framework that offloads its trainer and
    frees memory only at that point.
    """
    sharded: bool = sourced(False, "the executor gathers the whole model")
    """Whether each trainer GPU sends its shard straight to the engine GPUs that need it, in a `direct` sync."""
    nic_gib_per_s: float = sourced(23.3, "assumption: 200 Gb/s")
    """The bandwidth of the smallest network card. GPUs with less network bandwidth are assumed to share such
    a card, and the single sender of a broadcast can use all of it.
    """

    def __post_init__(self) -> None:
        positive(self, "h2d_gib_per_s", "d2h_gib_per_s", "storage_write_gib_per_s", "storage_read_gib_per_s")
        not_negative(self, "network_gib_per_s", "stream_gib_per_s", "nic_gib_per_s")
        not_negative(self, "load_fixed_s", "publish_fixed_s", "handover_fixed_s", "tensor_s")


@dataclass(frozen=True, slots=True)
class SyncCost:
    """The cost model for weight sync, for one model and GPU type.

    Attributes:
        one_node: Whether the trainer and replicas share a node, so that a `direct` sync avoids the network.
    """

    gpu: Gpu
    model: Model
    config: SyncCostConfig = SyncCostConfig()
    gpus_per_node: int = 8
    one_node: bool = False

    @property
    def network_gib_per_s(self) -> float:
        """The network bandwidth per GPU, from the config if set and otherwise from the GPU's specs."""
        return self.config.network_gib_per_s or self.gpu.network_bytes_per_s / GIB

    @property
    def weights_gib(self) -> float:
        """The size of all model weights in bf16."""
        return self.model.weight_bytes / GIB

    @property
    def synced_bytes(self) -> int:
        """The bf16 size of what one weight sync transfers: all weights, or only the LoRA adapter."""
        return self.model.trained_params * BF16_BYTES

    def host_copy_gib_per_s(self, measured_gib_per_s: float) -> float:
        """Return one GPU's host copy bandwidth: the rate measured on PCIe 5, capped by its own PCIe bus."""
        return min(measured_gib_per_s, self.gpu.pcie_bytes_per_s / GIB)

    def publish_s(self, num_gpus: int) -> float:
        """Return the time for a trainer sharded over `num_gpus` to make its weights available to engines."""
        if num_gpus < 1:
            raise UserError(f"publishing needs at least one trainer GPU, not {num_gpus}")
        fixed_s, synced_gib = self.config.publish_fixed_s, self.synced_bytes / GIB
        match self.config.mode:
            case "none":
                return 0.0
            case "direct":
                return fixed_s
            case "disk":
                return fixed_s + synced_gib / self.config.storage_write_gib_per_s
            case "host":
                copy = self.host_copy_gib_per_s(self.config.d2h_gib_per_s)
                return fixed_s + synced_gib / num_gpus / min(copy, self.network_gib_per_s)

    def load_s(self, tp: int, layout: TrainLayout | None = None) -> float:
        """Return how long a replica with `tp` GPUs stops serving to load new weights.

        Args:
            layout: The trainer's layout, for a `direct` sync. None assumes that the model is sharded over one
                node.
        """
        check_tp(tp)
        whole_gib = self.weights_gib if self.config.mode == "none" else self.synced_bytes / GIB
        fixed_s, shard_gib = self.config.load_fixed_s, whole_gib / tp * self._copies(tp)
        copy = self.host_copy_gib_per_s(self.config.h2d_gib_per_s)
        match self.config.mode:
            case "direct":
                return fixed_s + self._direct_s(tp, layout or TrainLayout(tp=self.gpus_per_node))
            case "disk" | "none":
                return fixed_s + whole_gib / self.config.storage_read_gib_per_s + shard_gib / copy
            case "host":
                return fixed_s + shard_gib / min(copy, self.network_gib_per_s)

    def _copies(self, tp: int) -> float:
        """Return the mean number of copies of each synced weight in an engine.

        Each data-parallel attention rank has its own copy of everything except the routed experts.
        """
        model = self.model
        routed_share = 0.0 if model.lora else model.expert_params / model.num_params
        return 1 + (model.dp_of(tp) - 1) * (1 - routed_share)

    def trainer_wait_s(self, tp: int, layout: TrainLayout | None = None) -> float:
        """Return how long the trainer is blocked while replicas with `tp` GPUs load weights together.

        Only a `direct` sync blocks the trainer.
        """
        return self.load_s(tp, layout) if self.config.mode == "direct" else 0.0

    def handover_s(self, layout: TrainLayout) -> float:
        """Return the time to pass the weights to colocated engines. Gathering and loading do not overlap."""
        return self.config.handover_fixed_s + max(
            self._gather_s(layout) + self._host_s, self._software_s(self.synced_bytes)
        )

    def _direct_s(self, tp: int, layout: TrainLayout) -> float:
        """Return the transfer time of a `direct` weight broadcast, which sends the weights in buckets.

        The trainer gathers the next bucket while the engines load the previous one. Sending a bucket overlaps
        with neither.
        """
        fabric, num_bytes = Fabric(self.gpu, self.gpus_per_node), self.synced_bytes
        rate, gather_s = self.network_gib_per_s, 0.0
        if self.config.sharded:
            num_bytes //= min(tp, layout.num_gpus)
        else:
            rate = max(rate, min(rate * self.gpus_per_node, self.config.nic_gib_per_s))
            gather_s = self._gather_s(layout)
        link_s = fabric.point_to_point_s(num_bytes, same_node=True)
        if not self.one_node:
            link_s = max(link_s, num_bytes / GIB / (rate * fabric.config.network_efficiency))
        return max(link_s + max(gather_s, self._host_s), self._software_s(num_bytes))

    def _gather_s(self, layout: TrainLayout) -> float:
        """Return the time for the trainer to assemble the full weights from its shards.

        Each rank all-gathers its pipeline stage, receives the other stages, and copies each weight twice.
        """
        gpu = replace(self.gpu, network_bytes_per_s=self.network_gib_per_s * GIB)
        fabric, num_bytes = Fabric(gpu, self.gpus_per_node), self.synced_bytes
        is_sharded = layout.fsdp and layout.implementation == "libra"
        shards = fabric.group(layout.dp if is_sharded else max(layout.tp, layout.ep * layout.etp))
        stages = fabric.group(layout.pp, layout.num_gpus // layout.pp)
        copies_s = 4 * num_bytes / gpu.memory_bytes_per_s
        return fabric.all_gather_s(num_bytes, shards) + fabric.broadcast_s(num_bytes, stages) + copies_s

    @property
    def _host_s(self) -> float:
        """The CPU time to convert and load all synced tensors.

        A layer has about eight tensors for attention and norms, and three per FFN or expert.
        """
        if lora := self.model.lora:
            return self.config.tensor_s * sum(
                2 * count * len(lora.adapted(each)) for each, count in self.model.kinds
            )
        return self.config.tensor_s * self.model.num_layers * (8 + 3 * max(1, self.model.num_experts))

    def _software_s(self, num_bytes: int) -> float:
        rate = self.config.stream_gib_per_s * min(1.0, self.gpu.pcie_bytes_per_s / _PCIE5_BYTES_PER_S)
        return self._host_s + (num_bytes / GIB / rate if rate else 0.0)


def check_tp(tp: int) -> None:
    """Raise `UserError` unless the TP size is at least 1."""
    if tp < 1:
        raise UserError(f"tp must be at least 1, not {tp}")
