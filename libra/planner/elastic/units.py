"""Groups rollout replicas into lendable units, whose GPUs form whole data-parallel trainer replicas."""

import math
from collections.abc import Iterable, Sequence
from typing import TypeAlias

from libra.planner.placement import PlacedReplica

Unit: TypeAlias = tuple[PlacedReplica, ...]


def lending_units(replicas: Sequence[PlacedReplica], trainer_gpus: int, gpus_per_node: int) -> list[Unit]:
    """Group rollout replicas into the smallest disjoint units that can be lent to the trainer.

    A unit's GPU count is a multiple of `trainer_gpus`, the size of one data-parallel trainer replica. If that
    size fits on one node, no unit spans nodes. Units are ordered by their last member's position in
    `replicas`.
    """
    on_one_node = trainer_gpus <= gpus_per_node
    by_node: dict[int, list[Unit]] = {}
    for replica in replicas:
        by_node.setdefault(replica.node_id, []).append((replica,))
    part = trainer_gpus if on_one_node else math.gcd(trainer_gpus, gpus_per_node)
    units = [unit for node in sorted(by_node) for unit in _gather(by_node[node], part)]
    if not on_one_node:
        units = _gather(units, trainer_gpus)
    place = {replica: i for i, replica in enumerate(replicas)}
    return sorted(units, key=lambda unit: max(place[replica] for replica in unit))


def num_gpus(unit: Iterable[PlacedReplica]) -> int:
    """Return the total number of GPUs of the replicas."""
    return sum(replica.tp for replica in unit)


def _gather(items: Sequence[Unit], size: int) -> list[Unit]:
    """Greedily merge items, largest first, into groups whose GPU count is a multiple of `size`.

    Some items may be left out.
    """
    rest = sorted(items, key=lambda item: -num_gpus(item))
    groups: list[Unit] = []
    while rest:
        group = rest[0]
        short = -num_gpus(group) % size
        others = rest[1:]
        for item in rest[1:]:
            if num_gpus(item) <= short:
                group += item
                short -= num_gpus(item)
                others.remove(item)
        if short:
            rest = rest[1:]  # No group can be completed with this item.
        else:
            groups.append(group)
            rest = others
    return groups
