"""What it takes to copy a trajectory's KV from one replica's prefix cache to another's.

Time = latency + bytes over the links that both replicas have: each GPU of the one with fewer GPUs sends or receives
its part. Inside a node that is NVLink (or PCIe), between nodes the network. Blocks lie scattered in both caches,
layer by layer, so a copy gathers and scatters and gets a share of what the link carries.

Measured on two H200 (PyTorch 2.11, layers and heads of Qwen3-14B, 160 KiB a token, blocks of 16 tokens at random
places, gathered, copied and scattered layer by layer): 512, 2,048, 8,192 and 32,768 tokens took 1.46, 2.49, 7.52 and
27.57 ms. That is 0.9 ms and 187 GiB/s of an NVLink that carries 361 GiB/s in one copy and 419 by its data sheet; the
straight line is within 14 % of the first and 4 % of the others.
"""

from dataclasses import dataclass
from typing import Final

from libra.core.errors import UserError
from libra.cost.hardware import GIB
from libra.cost.stamped import stamp
from libra.cost.sync import H200, SyncCost

_MANY_TOKENS: Final = 1 << 20
"""A copy that its latency is nothing beside, so that a difference of seconds keeps its digits."""


@dataclass(frozen=True, slots=True)
class MigrationCostConfig:
    """Cost of copying a KV cache."""

    latency_s: float = stamp(
        0.005, "assumption: both schedulers are told at a step's end; the launches took 0.9 ms on H200"
    )
    """Fixed time per copy, for setup and kernel launches."""
    node_share: float = stamp(0.45, f"{H200}: blocks of 16 tokens over NVLink, 187 of 419 GiB/s")
    """Share of the bandwidth within a node that a copy of scattered blocks reaches."""
    network_share: float = stamp(0.8, "assumption: of one GPU's share of the node's network")
    """Share of the bandwidth between nodes that a copy of scattered blocks reaches."""

    def __post_init__(self) -> None:
        if self.latency_s < 0.0:
            raise UserError(f"migration cost: latency_s must not be negative, got {self.latency_s}")
        if not (0.0 < self.node_share <= 1.0 and 0.0 < self.network_share <= 1.0):
            raise UserError(
                "migration cost: node_share and network_share must lie in (0, 1], got "
                f"node_share={self.node_share}, network_share={self.network_share}"
            )


@dataclass(frozen=True, slots=True)
class MigrationCost:
    """Costs of copying KV, of the model and GPUs of `sync`."""

    sync: SyncCost
    config: MigrationCostConfig = MigrationCostConfig()

    def num_bytes(self, num_tokens: int, target_tp: int) -> int:
        """KV and state of these tokens on all GPUs of the target. Heads are sent twice where it holds them twice."""
        _check_tp(target_tp)
        model = self.sync.model
        state_bytes = model.state_bytes(target_tp) if num_tokens else 0
        return target_tp * (num_tokens * model.kv_bytes_per_token(target_tp) + state_bytes)

    def copy_s(self, num_bytes: int, source_tp: int, target_tp: int, *, same_node: bool) -> float:
        """Asked for to arrived, if no other copy is under way at either replica."""
        _check_tp(source_tp)
        _check_tp(target_tp)
        if same_node:
            link_gib_per_s = self.config.node_share * self.sync.gpu.node_bytes_per_s / GIB
        else:
            link_gib_per_s = self.config.network_share * self.sync.network_gib_per_s
        return self.config.latency_s + num_bytes / GIB / (min(source_tp, target_tp) * link_gib_per_s)

    def per_token_s(self, source_tp: int, target_tp: int, *, same_node: bool) -> float:
        """What each token adds to `copy_s`."""
        many = self.num_bytes(_MANY_TOKENS, target_tp)
        seconds = self.copy_s(many, source_tp, target_tp, same_node=same_node)
        return (seconds - self.config.latency_s) / _MANY_TOKENS


def _check_tp(tp: int) -> None:
    if tp < 1:
        raise UserError(f"tp must be at least 1, not {tp}")
