"""A preflight check that runs an all-reduce across the trainer's ranks, and measures their links' bandwidth.

Usage: `RANK=N python -m executor.trainer.round_trip ADDRESS PORT NUM_RANKS BACKEND TIMEOUT_S`.
An optional further argument, the number of ranks on each node, makes it time the links too.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.metadata import version
from typing import Any, Final

import torch
import torch.distributed as dist

from executor.trainer.common.transfer import rendezvous_store

_FIRST_BYTES: Final = 2**20
_MAX_BYTES: Final = {"cuda": 2**28, "cpu": 2**26}
_TARGET_DURATION_S: Final = 0.25
"""The duration at which transfers stop growing, so that a slow link cannot exhaust the check's time limit."""
_REPEATS: Final = 3
_MAX_ROUNDS: Final = 7
"""Enough rounds to time every pair of up to eight nodes. In larger clusters, each node is paired with seven
others.
"""

_SIZE_MIB: Final = 16


def time_links(store: Any, ranks_by_node: Sequence[Sequence[int]], device: str) -> list[dict[str, Any]]:
    """Measure bandwidth within and between nodes, and return all results on every rank.

    Each result has `source` and `target` node indices and `bytes_per_s`.
    """
    rank, buffer = dist.get_rank(), torch.zeros(_MAX_BYTES[device], dtype=torch.uint8, device=device)
    (node,) = (number for number, ranks in enumerate(ranks_by_node) if rank in ranks)
    own, found = ranks_by_node[node], list[dict[str, Any]]()
    if len(own) > 1:
        group = [dist.new_group(list(ranks)) for ranks in ranks_by_node][node]
        reduce = partial(dist.all_reduce, group=group)
        link = _Link(reduce, buffer.view(torch.float32), store, f"inside/{node}", is_timer=rank == own[0])
        rate = link.rate(link.warm_up())
        # Each rank of a ring sends 2 (n - 1) / n times the data, which nccl-tests calls the bus bandwidth.
        bus_rate = rate * 2 * (len(own) - 1) / len(own)
        found += [{"source": node, "target": node, "bytes_per_s": bus_rate}] * (rank == own[0])
    for pairs in _rounds(len(ranks_by_node)):
        for directed in (pairs, [pair[::-1] for pair in pairs]):
            dist.barrier()  # Wait for the previous round's transfers to finish.
            pair = next((each for each in directed if node in each), None)
            if pair is None:  # This node has no partner in this round.
                for _ in range(_REPEATS):
                    dist.barrier()
                continue
            (source, target), gpu = pair, own.index(rank)
            is_receiver = node == target
            peer = ranks_by_node[source if is_receiver else target][gpu]
            transfer = partial(dist.recv, src=peer) if is_receiver else partial(dist.send, dst=peer)
            link = _Link(transfer, buffer, store, f"{source}/{target}/{gpu}", is_timer=is_receiver)
            store.set(f"size/{source}/{target}/{gpu}", str(link.warm_up()))
            # Use a common size, since a larger transfer would end with the NIC to itself.
            size = min(int(store.get(f"size/{source}/{target}/{each}")) for each in range(len(own)))
            rate = link.rate(size)
            found += [{"source": source, "target": target, "gpu": gpu, "bytes_per_s": rate}] * is_receiver
    store.set(f"links/{rank}", json.dumps(found))
    return [link for each in range(dist.get_world_size()) for link in json.loads(store.get(f"links/{each}"))]


def _rounds(num_nodes: int) -> Iterator[list[tuple[int, ...]]]:
    """Yield the rounds of a round-robin tournament, as lists of disjoint node pairs."""
    slots = list(range(num_nodes + num_nodes % 2))
    for _ in range(min(_MAX_ROUNDS, len(slots) - 1)):
        pairs = zip(slots[: len(slots) // 2], reversed(slots), strict=False)
        yield [pair for pair in pairs if num_nodes not in pair]
        slots.insert(1, slots.pop())


class _Link:
    """A bandwidth benchmark of one link between ranks.

    The rank with `is_timer` shares its timings, so that all ranks choose the same transfer sizes.
    """

    def __init__(
        self,
        transfer: Callable[[torch.Tensor], object],
        buffer: torch.Tensor,
        store: Any,
        name: str,
        *,
        is_timer: bool,
    ) -> None:
        self._transfer, self._buffer = transfer, buffer
        self._store, self._name, self._is_timer = store, name, is_timer
        self._count = 0

    def warm_up(self) -> int:
        """Run transfers of increasing size, and return the size in bytes to benchmark."""
        size = _FIRST_BYTES
        self._seconds(size)  # The first transfer sets up the connection.
        while self._seconds(size) < _TARGET_DURATION_S and size < self._buffer.nbytes:
            size *= 4
        return size

    def rate(self, size: int) -> float:
        """Return the best bytes per second of a few transfers.

        All ranks start each transfer together, to expose links that share a NIC.
        """
        times_s: list[float] = []
        for _ in range(_REPEATS):
            dist.barrier()
            times_s.append(self._seconds(size))
        return size / min(times_s)

    def _seconds(self, num_bytes: int) -> float:
        self._count += 1
        key, began_s = f"{self._name}/{self._count}", time.perf_counter()
        self._transfer(self._buffer[: num_bytes // self._buffer.element_size()])
        if self._buffer.is_cuda:
            torch.cuda.synchronize()
        if self._is_timer:
            self._store.set(key, repr(time.perf_counter() - began_s))
        return float(self._store.get(key))


def main(
    address: str, port: str, num_ranks: str, backend: str, timeout_s: str, ranks_per_node: str = ""
) -> None:
    """Run and time an all-reduce as one rank of the preflight check.

    Exit with an error unless the sum is correct and this rank has the same torch and megatron-core versions
    as rank 0. If `ranks_per_node` is given, also print link bandwidths as JSON.
    """
    rank, size = int(os.environ["RANK"]), int(num_ranks)
    if backend == "nccl":
        torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")))
    store = rendezvous_store(address, int(port), size, float(timeout_s), listen=rank == 0)
    dist.init_process_group(backend, store=store, rank=rank, world_size=size)
    own = ", ".join(f"{name} {version(name)}" for name in ("torch", "megatron-core"))
    store.set(f"versions/{rank}", own)
    first = store.get("versions/0").decode()
    ones = torch.ones(_SIZE_MIB * 2**18, device="cuda" if backend == "nccl" else "cpu")
    dist.all_reduce(ones.clone())  # Set up connections and buffers before timing.
    dist.barrier()
    began_s = time.perf_counter()
    dist.all_reduce(ones)
    is_right = bool((ones == size).all())
    took_ms = (time.perf_counter() - began_s) * 1e3
    if ranks_per_node:
        nodes = [range(first, first + int(ranks_per_node)) for first in range(0, size, int(ranks_per_node))]
        sys.stdout.write(f"links: {json.dumps(time_links(store, nodes, ones.device.type))}\n")
    dist.barrier()
    dist.destroy_process_group()
    if own != first:
        sys.exit(f"it has {own}, the first node {first}")
    if not is_right:
        sys.exit("the sum is wrong")
    unit = "GPUs" if backend == "nccl" else "nodes"
    # Each rank of a ring sends 2 (n - 1) / n times the data, which nccl-tests calls the bus bandwidth.
    gbit_per_s = 2 * (size - 1) / size * _SIZE_MIB * 2**20 * 8 / took_ms / 1e6
    sys.stdout.write(
        f"{backend} all-reduce of {_SIZE_MIB} MiB over {size} {unit} in {took_ms:.0f} ms, a bus bandwidth of "
        f"{gbit_per_s:.3g} Gbit/s; {own} on all\n"
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
