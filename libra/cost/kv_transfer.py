"""The cost of copying a trajectory's KV cache from one replica's prefix cache to another's.

Time = latency + bytes / bandwidth, with one link per GPU of the smaller replica. The link is NVLink or PCIe
within a node, and the network between nodes. Blocks are scattered in both caches, layer by layer, so a copy
must gather and scatter, and achieves only a fraction of the link's bandwidth.

On two H200s, copies of 512, 2,048, 8,192 and 32,768 tokens took 1.46, 2.49, 7.52 and 27.57 ms (PyTorch 2.11,
Qwen3-14B's layers and heads, 160 KiB per token, randomly placed 16-token blocks, gathered, copied and
scattered per layer). A linear fit gives 0.9 ms and 187 GiB/s, and is within 14 % of the first point and 4 %
of the others. The NVLink carries 361 GiB/s in a single copy, and 419 by its datasheet.
"""

from dataclasses import dataclass
from typing import Final

from libra.core.ranges import not_negative, within
from libra.cost.hardware import GIB
from libra.cost.sourced_defaults import sourced
from libra.cost.sync import H200, SyncCost, check_tp

_MANY_TOKENS: Final = 1 << 20
"""A token count large enough to make latency negligible, so that subtracting it loses no precision."""


@dataclass(frozen=True, slots=True)
class MigrationCostConfig:
    """Cost model settings for copying a KV cache between replicas."""

    latency_s: float = sourced(
        0.005, "assumption: both schedulers are told at a step's end; the launches took 0.9 ms on H200"
    )
    """Fixed time per copy, for setup and kernel launches."""
    node_share: float = sourced(0.45, f"{H200}: blocks of 16 tokens over NVLink, 187 of 419 GiB/s")
    """The fraction of intra-node bandwidth achieved when copying scattered KV cache blocks."""
    network_share: float = sourced(0.8, "assumption: of one GPU's share of the node's network")
    """The fraction of inter-node bandwidth achieved when copying scattered KV cache blocks."""

    def __post_init__(self) -> None:
        not_negative(self, "latency_s")
        within(self, "(0, 1]", "node_share", "network_share")


@dataclass(frozen=True, slots=True)
class MigrationCost:
    """The cost model for copying KV caches between replicas, for the model and GPU type in `sync`."""

    sync: SyncCost
    config: MigrationCostConfig = MigrationCostConfig()

    def num_bytes(self, num_tokens: int, target_tp: int) -> int:
        """Return the bytes of KV cache and recurrent state to send to all GPUs of the target replica.

        KV heads that the target replicates are sent once per copy.
        """
        check_tp(target_tp)
        model = self.sync.model
        state_bytes = model.state_bytes(target_tp) if num_tokens else 0
        return target_tp * (num_tokens * model.kv_bytes_per_token(target_tp) + state_bytes)

    def copy_s(self, num_bytes: int, source_tp: int, target_tp: int, *, same_node: bool) -> float:
        """Return the time from request to arrival of a KV copy, if neither replica has another in flight."""
        check_tp(source_tp)
        check_tp(target_tp)
        if same_node:
            link_gib_per_s = self.config.node_share * self.sync.gpu.node_bytes_per_s / GIB
        else:
            link_gib_per_s = self.config.network_share * self.sync.network_gib_per_s
        return self.config.latency_s + num_bytes / GIB / (min(source_tp, target_tp) * link_gib_per_s)

    def per_token_s(self, source_tp: int, target_tp: int, *, same_node: bool) -> float:
        """Return the time that each additional token adds to a KV cache copy."""
        many = self.num_bytes(_MANY_TOKENS, target_tp)
        seconds = self.copy_s(many, source_tp, target_tp, same_node=same_node)
        return (seconds - self.config.latency_s) / _MANY_TOKENS
