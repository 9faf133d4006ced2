"""Which serving replicas can be lent together: whole ones, whose GPUs make whole replicas of the trainer."""

import math
from collections.abc import Iterable, Sequence
from typing import TypeAlias

from libra.planner.placement import PlacedReplica

Unit: TypeAlias = tuple[PlacedReplica, ...]


def lending_units(replicas: Sequence[PlacedReplica], trainer_gpus: int, gpus_per_node: int) -> list[Unit]:
    """Groups of replicas with a multiple of `trainer_gpus` each, as small as they can be, none in two of them.

    A trainer's replica that fits a node is on one. Groups of replicas that stand early in `replicas` come first.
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
    """GPUs of these replicas."""
    return sum(replica.tp for replica in unit)


def _gather(items: Sequence[Unit], size: int) -> list[Unit]:
    """Items together until their GPUs are a multiple of `size`, beginning with the largest; some may be left over."""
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
            rest = rest[1:]  # nothing makes this one whole
        else:
            groups.append(group)
            rest = others
    return groups
