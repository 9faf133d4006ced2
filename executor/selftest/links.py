"""Evaluates a cluster's measured link bandwidths and the transports that NCCL chose."""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any, Final, Literal, NamedTuple

from libra.core.errors import UserError
from libra.cost.collectives import CollectiveConfig
from libra.cost.hardware import GIB, Gpu, find_gpu

_SLOW, _BROKEN = 0.5, 0.1
"""The fractions of the cost model's expected bandwidth below which a link gets a warning or fails, respectively."""
_MAX_LINKS_LISTED: Final = 3
_TRANSPORT: Final = re.compile(r"NCCL INFO Channel .* via (P2P/\w+|SHM|NET/[\w ]+)(.*)")
_DEFAULT_COLLECTIVES: Final = CollectiveConfig()


@dataclass(frozen=True, slots=True)
class Link:
    """The measured bandwidth between two nodes, or among the GPUs of one node.

    Attributes:
        source: The sending node, which equals `target` for an intra-node link.
        gpu: The GPU index at both ends.
    """

    source: str
    target: str
    bytes_per_s: float
    gpu: int | None = None

    @property
    def is_inside(self) -> bool:
        """Whether this is an intra-node link."""
        return self.source == self.target

    def __str__(self) -> str:
        place = f"inside {self.source}" if self.is_inside else f"{self.source} to {self.target}"
        gpu = "" if self.gpu is None else f" (GPU {self.gpu})"
        return f"{place}{gpu} has {_speed(self.bytes_per_s)}"


class Judgement(NamedTuple):
    """The result of the link bandwidth check.

    Attributes:
        word: The status.
        found: A message that lists any problems, then the bandwidths and NCCL transports.
    """

    word: Literal["ok", "warning", "failed"]
    found: str


def links_in(log: str, nodes: Sequence[str], *, on_gpus: bool) -> list[Link]:
    """Parse the link measurements from the ranks' log, raising UserError if there are none."""
    printed = re.findall(r"(?m)^links: (\[.+\])$", log)
    if not printed:
        raise UserError("the ranks timed no link", fix="check that executor.trainer_python has this Libra")
    rows: list[dict[str, Any]] = json.loads(printed[-1])
    return [
        Link(
            nodes[int(row["source"])],
            nodes[int(row["target"])],
            row["bytes_per_s"],
            row.get("gpu") if on_gpus else None,
        )
        for row in rows
    ]


def known_gpu(hardware: str | dict[str, Any]) -> Gpu | None:
    """Return the configured GPU's spec, or None if its link bandwidths are unknown.

    The bandwidths are unknown for a CPU, and for a GPU that Libra approximates with another type's spec.
    """
    gpu = find_gpu(hardware)
    return None if hardware == "CPU" or ", modelled as " in gpu.name else gpu


def judge(links: Sequence[Link], gpu: Gpu | None, nccl_log: str | None) -> Judgement:
    """Compare the measured bandwidths with the GPU's spec, and return ok, warning or failed.

    Args:
        gpu: The spec, or None to compare the links with each other.
        nccl_log: NCCL's debug output, checked for slow transports. None on CPUs.
    """
    shares = sorted(((link.bytes_per_s / _expected(link, links, gpu), link) for link in links), key=_first)
    slow = [link for share, link in shares if share < (_SLOW if gpu else _BROKEN)]
    remarks = list(_transport_faults(nccl_log, links, gpu)) if nccl_log is not None else []
    word = "failed" if shares[0][0] < _BROKEN else "warning" if slow or remarks else "ok"
    parts = [*_slow_links(slow, links, gpu), *remarks, *_speeds(links, gpu), _transports(nccl_log)]
    return Judgement(word, "; ".join(parts))


def _first(pair: tuple[float, Link]) -> float:
    return pair[0]


def _expected(link: Link, links: Sequence[Link], gpu: Gpu | None) -> float:
    """Return the bytes per second that a collective typically reaches on this kind of link.

    If `gpu` is None, the fastest measured link of the same kind (intra-node or inter-node) is used.
    """
    if gpu is None:
        return max(each.bytes_per_s for each in links if each.is_inside == link.is_inside)
    if not link.is_inside:
        return gpu.network_bytes_per_s * _DEFAULT_COLLECTIVES.network_efficiency
    return gpu.node_bytes_per_s * getattr(_DEFAULT_COLLECTIVES, _intra_node_efficiency_key(gpu))


def _intra_node_efficiency_key(gpu: Gpu) -> str:
    return "nvlink_reduce_efficiency" if gpu.nvlink_bytes_per_s else "pcie_efficiency"


def _slow_links(slow: Sequence[Link], links: Sequence[Link], gpu: Gpu | None) -> Iterator[str]:
    for link in slow[:_MAX_LINKS_LISTED]:
        subject = f"{gpu.name} should reach about" if gpu else "the best link has"
        yield f"{link}, where {subject} {_speed(_expected(link, links, gpu))}"
    if num_more := len(slow[_MAX_LINKS_LISTED:]):
        yield f"{num_more} more are slow, which links.json lists"
    if any(link.is_inside for link in slow):
        yield "see `nvidia-smi topo -m` and NCCL_P2P_DISABLE"
    if any(not link.is_inside for link in slow):
        interface = "NCCL_SOCKET_IFNAME and NCCL_IB_HCA" if gpu else "its interface"
        yield f"check the cable and {interface}"
    if slow and gpu:
        yield "if the cluster is built so, give its speeds in hardware_config"


def _speeds(links: Sequence[Link], gpu: Gpu | None) -> Iterator[str]:
    each_gpu = " for each GPU" * any(link.gpu is not None for link in links)
    for is_inside, place in ((True, "inside a node"), (False, f"between nodes{each_gpu}")):
        if own := [link for link in links if link.is_inside == is_inside]:
            usual = f" (expected: {_speed(_expected(own[0], links, gpu))})" if gpu else ""
            yield f"{_speed(median(link.bytes_per_s for link in own))} {place}{usual}"
    if gpu is None:
        yield "Libra does not know this hardware's links, so it has not judged these speeds, but only compared them"


def _transport_faults(log: str, links: Sequence[Link], gpu: Gpu | None) -> Iterator[str]:
    found = {name for name, _ in _TRANSPORT.findall(log)}
    if "SHM" in found and gpu and gpu.nvlink_bytes_per_s:
        yield "NCCL goes through host memory, and not over NVLink"
    if "NET/Socket" in found:
        yield "NCCL uses sockets, which is slow if the nodes have InfiniBand or RoCE"
    elif _has_gpudirect(log) is False and any(not link.is_inside for link in links):
        yield "without GPUDirect RDMA, transfers pass through host memory (see the module nvidia-peermem)"


def _has_gpudirect(log: str) -> bool | None:
    """Return whether any NCCL network channel uses GPUDirect RDMA, or None if there is no channel."""
    marks = ["GDRDMA" in rest for name, rest in _TRANSPORT.findall(log) if name.startswith("NET/")]
    return any(marks) if marks else None


def _transports(log: str | None) -> str:
    if log is None:
        return "transport: TCP"
    names = ", ".join(sorted({name for name, _ in _TRANSPORT.findall(log)}))
    gpudirect = {True: ", with GPUDirect RDMA", False: ", without GPUDirect RDMA", None: ""}[
        _has_gpudirect(log)
    ]
    return f"transport: {names or 'not in the logs of NCCL'}{gpudirect}"


def _speed(bytes_per_s: float) -> str:
    gbit_per_s = bytes_per_s * 8 / 1e9
    return f"{gbit_per_s:,.0f} Gbit/s" if gbit_per_s >= 100 else f"{gbit_per_s:.3g} Gbit/s"


def measured_costs(links: Sequence[Link], gpu: Gpu) -> dict[str, Any]:
    """Return a `cost` config section calibrated to the measured link bandwidths.

    The minimum is used, because a collective is limited by its slowest link.
    """
    collectives: dict[str, float] = {}
    cost: dict[str, Any] = {"train": {"collectives": collectives}}
    if inside := [link.bytes_per_s for link in links if link.is_inside]:
        collectives[_intra_node_efficiency_key(gpu)] = _rounded(min(1.0, min(inside) / gpu.node_bytes_per_s))
    if between := [link.bytes_per_s for link in links if not link.is_inside]:
        collectives["network_efficiency"] = _rounded(min(1.0, min(between) / gpu.network_bytes_per_s))
        # This key is a nominal bandwidth, of which a weight sync achieves the default fraction.
        cost["sync"] = {
            "network_gib_per_s": _rounded(min(between) / _DEFAULT_COLLECTIVES.network_efficiency / GIB)
        }
    return {"cost": cost}


def _rounded(value: float) -> float:
    return float(f"{value:.3g}")
