"""A preflight check that runs an all-reduce across the trainer's ranks.

Usage: `RANK=N python -m executor.trainer.round_trip ADDRESS PORT NUM_RANKS BACKEND TIMEOUT_S`.
An optional further argument, the number of ranks on each node, makes it time the links too.
"""

import json
import os
import sys
import time
from importlib.metadata import version
from typing import Final

import torch
import torch.distributed as dist

from executor.trainer.common.transfer import rendezvous_store
from executor.trainer.link_speeds import time_links

_SIZE_MIB: Final = 16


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
