"""An alpha-beta model of the duration of GPU collectives, with pipelined chunks.

    seconds = max(floor, latency + max over links of (bytes on the link / effective bandwidth))

Bytes on a link follow NCCL's definition of bus bandwidth (nccl-tests, PERFORMANCE.md). For n ranks and a
buffer of B bytes, all-reduce moves 2 (n-1)/n B; all-gather, reduce-scatter and all-to-all move (n-1)/n B; and
broadcast and point-to-point move B. B is the whole buffer: the output of all-gather, or the input of
reduce-scatter and all-to-all.

A multi-node group has two levels, like NCCL's rings and trees. The `per_node` ranks of a node split the
inter-node traffic, each using its own share of the network, while NVLink or PCIe carries the intra-node
traffic. Chunks flow through both levels, so the slower one sets the time.

The model is calibrated with PyTorch 2.11 and NCCL on two H200s (NVLink, multicast off). `CollectiveConfig`
marks each value as measured or assumed. Larger groups, PCIe and networks were not measured.
"""

from dataclasses import dataclass
from typing import Final

from libra.core.errors import UserError
from libra.core.ranges import not_negative, within
from libra.cost.hardware import Gpu
from libra.cost.sourced_defaults import sourced

NCCL: Final = "measured: two H200 over NVLink, NCCL"


@dataclass(frozen=True, slots=True)
class CollectiveConfig:
    """The bandwidth efficiencies and latencies of GPU collectives."""

    nvlink_reduce_efficiency: float = sourced(
        0.733, f"{NCCL}: 1 GiB in 3.26 ms, 256 MiB in 0.90 ms, 32 MiB in 0.138 ms, each within 9 %"
    )
    """The fraction of NVLink bandwidth achieved by all-reduce, reduce-scatter and all-gather."""
    nvlink_copy_efficiency: float = sourced(0.818, f"{NCCL}: broadcast of 1 GiB in 2.91 ms")
    """The fraction of NVLink bandwidth achieved by broadcast, all-to-all and point-to-point."""
    pcie_efficiency: float = sourced(0.5, "assumption: peers share a host bridge")
    """The fraction of PCIe bandwidth achieved by collectives."""
    network_efficiency: float = sourced(0.85, "assumption: headers and congestion of RDMA")
    """The fraction of network bandwidth achieved by collectives."""
    latency_s: float = sourced(21e-6, f"{NCCL}: leaves 4 MiB, which ran at the floor, within 12 %")
    """Fixed latency of all-reduce, reduce-scatter and all-gather."""
    copy_latency_s: float = sourced(14e-6, f"{NCCL}: the same of broadcasts")
    """Fixed latency of broadcast, all-to-all and point-to-point."""
    hop_s: float = sourced(2e-6, f"{NCCL}: not to be told from latency_s there; 2 us of the 25")
    """Latency per ring step within a node; an all-reduce has 2 (n - 1) steps."""
    network_hop_s: float = sourced(14e-6, "NCCL's tuning table, simple protocol over a network")
    """Latency per ring step between nodes."""
    floor_s: float = sourced(35e-6, f"{NCCL}: 34 to 44 us up to 4 MiB")
    """Minimum time of all-reduce, reduce-scatter and all-gather."""
    copy_floor_s: float = sourced(24e-6, f"{NCCL}: broadcasts of 64 KiB to 4 MiB, 22 to 26 us")
    """Minimum time of broadcast, all-to-all and point-to-point."""

    def __post_init__(self) -> None:
        within(self, "(0, 1]", "nvlink_reduce_efficiency", "nvlink_copy_efficiency")
        within(self, "(0, 1]", "pcie_efficiency", "network_efficiency")
        not_negative(self, "latency_s", "copy_latency_s", "hop_s", "network_hop_s", "floor_s", "copy_floor_s")


@dataclass(frozen=True, slots=True)
class Group:
    """The shape of a communicator: `size` ranks in total, at most `per_node` on each node."""

    size: int
    per_node: int

    def __post_init__(self) -> None:
        if self.size < 1 or not 1 <= self.per_node <= self.size:
            raise UserError(
                f"a group of {self.size} ranks has {self.per_node} per node; give at least 1 per node and at "
                "most the group size"
            )

    @property
    def num_nodes(self) -> int:
        """The number of nodes that the group spans."""
        return -(-self.size // self.per_node)


@dataclass(frozen=True, slots=True)
class Fabric:
    """A model of a cluster's GPU interconnect that predicts the seconds that collectives take.

    All nodes have `gpus_per_node` GPUs of the same type.
    """

    gpu: Gpu
    gpus_per_node: int = 8
    config: CollectiveConfig = CollectiveConfig()

    def __post_init__(self) -> None:
        if self.gpus_per_node < 1:
            raise UserError(f"gpus_per_node must be at least 1, not {self.gpus_per_node}")
        # Nodes connected by NVLink, as in a GB200 rack, count as one node.
        object.__setattr__(self, "gpus_per_node", max(self.gpus_per_node, self.gpu.nvlink_domain_gpus))

    def group(self, size: int, stride: int = 1) -> Group:
        """Return the group of `size` ranks spaced `stride` apart, with ranks assigned node by node.

        The stride of a parallel dimension is the product of the sizes of the dimensions nested inside it.
        """
        if size < 1 or stride < 1:
            raise UserError(f"a group of {size} ranks {stride} apart; both must be at least 1")
        return Group(size, min(size, max(1, self.gpus_per_node // stride)))

    def all_reduce_s(self, num_bytes: float, group: Group) -> float:
        """Return the time to all-reduce a buffer of `num_bytes` per rank."""
        return self._ring_s(num_bytes, group, passes=2)

    def all_gather_s(self, num_bytes: float, group: Group) -> float:
        """Return the time of an all-gather whose output on each rank is `num_bytes`."""
        return self._ring_s(num_bytes, group, passes=1)

    def reduce_scatter_s(self, num_bytes: float, group: Group) -> float:
        """Return the time of a reduce-scatter whose input on each rank is `num_bytes`."""
        return self._ring_s(num_bytes, group, passes=1)

    def broadcast_s(self, num_bytes: float, group: Group) -> float:
        """Return the time to broadcast `num_bytes`. The ranks of a node split its network traffic."""
        if self._is_noop(num_bytes, group):
            return 0.0
        inside = num_bytes if group.per_node > 1 else 0.0
        between = num_bytes / group.per_node if group.num_nodes > 1 else 0.0
        return self._copy_s(inside, between, group.per_node - 1, group.num_nodes - 1)

    def all_to_all_s(self, num_bytes: float, group: Group) -> float:
        """Return the time of an all-to-all in which each rank splits `num_bytes` evenly among all ranks."""
        if self._is_noop(num_bytes, group):
            return 0.0
        inside = num_bytes * (group.per_node - 1) / group.size
        between = num_bytes * (group.size - group.per_node) / group.size
        return self._copy_s(inside, between, min(1, group.per_node - 1), min(1, group.num_nodes - 1))

    def point_to_point_s(self, num_bytes: float, *, same_node: bool) -> float:
        """Return the time to send `num_bytes` from one rank to another."""
        pair = Group(2, 2 if same_node else 1)
        if self._is_noop(num_bytes, pair):
            return 0.0
        return self._copy_s(*((num_bytes, 0.0, 1, 0) if same_node else (0.0, num_bytes, 0, 1)))

    def _ring_s(self, num_bytes: float, group: Group, passes: int) -> float:
        if self._is_noop(num_bytes, group):
            return 0.0
        per_node, nodes = group.per_node, group.num_nodes
        inside = passes * num_bytes * (per_node - 1) / per_node
        between = passes * (num_bytes / per_node) * (nodes - 1) / nodes
        return max(
            self.config.floor_s,
            self.config.latency_s
            + self._hops_s(passes * (per_node - 1), passes * (nodes - 1))
            + self._slowest_s(inside, between, self.config.nvlink_reduce_efficiency),
        )

    def _copy_s(self, inside: float, between: float, hops: int, network_hops: int) -> float:
        latency_s = self.config.copy_latency_s + self._hops_s(hops, network_hops)
        slowest_s = self._slowest_s(inside, between, self.config.nvlink_copy_efficiency)
        return max(self.config.copy_floor_s, latency_s + slowest_s)

    def _hops_s(self, hops: int, network_hops: int) -> float:
        return hops * self.config.hop_s + network_hops * self.config.network_hop_s

    def _slowest_s(self, inside: float, between: float, nvlink_efficiency: float) -> float:
        """Return the longer of the concurrent transfer times for one GPU's intra-node and inter-node bytes."""
        config, gpu = self.config, self.gpu
        efficiency = nvlink_efficiency if gpu.nvlink_bytes_per_s else config.pcie_efficiency
        inside_s = inside / (gpu.node_bytes_per_s * efficiency)
        return max(inside_s, between / (gpu.network_bytes_per_s * config.network_efficiency))

    def _is_noop(self, num_bytes: float, group: Group) -> bool:
        if num_bytes < 0:
            raise UserError(f"a collective of {num_bytes} bytes; give 0 or more")
        return group.size == 1 or num_bytes == 0
