"""The mapping of a colocated trainer's data-parallel (DP) ranks onto rollout replicas' GPUs.

Replicas are sorted by node and then id, and their GPUs get consecutive trainer ranks. Ranks follow
Megatron-Core's order: TP varies fastest, then CP, DP and PP.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from itertools import accumulate
from math import lcm

from libra.core.ids import NodeId, ReplicaId


def dedicated_replicas(tp_list: Iterable[int], train_gpus: int) -> tuple[ReplicaId, ...]:
    """Return the ids of the replicas that do not share GPUs with a colocated trainer.

    Replicas of the sizes in `tp_list` occupy GPUs in order, and the trainer uses the first `train_gpus`.
    """
    return tuple(ReplicaId(i) for i, end in enumerate(accumulate(tp_list)) if end > train_gpus)


def node_shares(node_id: int, tp: int, gpus_per_node: int) -> list[tuple[int, int]]:
    """Return a (node, GPU count) pair for each node that a replica occupies.

    A replica larger than one node fills consecutive nodes, starting at `node_id`.
    """
    if not 0 < gpus_per_node < tp:
        return [(node_id, tp)]
    return [
        (node_id + first // gpus_per_node, min(gpus_per_node, tp - first))
        for first in range(0, tp, gpus_per_node)
    ]


def dp_ranks_by_replica(
    layout: tuple[int, ...], replicas: Iterable[tuple[ReplicaId, int, NodeId]]
) -> dict[ReplicaId, frozenset[int]]:
    """Map each colocated replica to the trainer DP ranks that cannot compute while it is awake.

    Ranks that share MoE experts must compute together, so they are blocked together.

    Args:
        layout: The trainer layout, as in `libra.core.events.LAYOUT`. An empty one means one DP rank.
        replicas: The id, TP size and node of each replica on the trainer's GPUs.
    """
    return dict(_dp_ranks(layout, tuple(replicas)))


@lru_cache(maxsize=16)
def _dp_ranks(
    layout: tuple[int, ...], replicas: tuple[tuple[ReplicaId, int, NodeId], ...]
) -> dict[ReplicaId, frozenset[int]]:
    tp, _, cp, dp, ep, etp, *_ = layout or (1,) * 6
    together = lcm(tp * cp, ep * etp) // (tp * cp)
    found: dict[ReplicaId, frozenset[int]] = {}
    first = 0
    for replica_id, size, _ in sorted(replicas, key=lambda each: (each[2], each[0])):
        teams = {rank // (tp * cp) % dp // together for rank in range(first, first + size)}
        found[replica_id] = frozenset(team * together + i for team in teams for i in range(together))
        first += size
    return found


def sleeping_together(dp_ranks: Mapping[ReplicaId, frozenset[int]]) -> list[list[ReplicaId]]:
    """Partition colocated replicas into the smallest sets that must sleep together for training.

    Replicas are in the same set if they host a common data-parallel rank of the trainer, according to
    `dp_ranks`.
    """
    blocks: dict[int, tuple[frozenset[int], list[ReplicaId]]] = {}
    block_of: dict[int, int] = {}  # The block of each DP rank.
    for number, (replica_id, own) in enumerate(dp_ranks.items()):
        ranks, members = own, [replica_id]
        for other in sorted({block_of[rank] for rank in own if rank in block_of}):
            block = blocks.pop(other)
            ranks, members = ranks | block[0], block[1] + members
        blocks[number] = ranks, members
        block_of.update(dict.fromkeys(ranks, number))
    return [members for _, members in blocks.values()]
