"""Which GPUs belong to whom: to the trainer, to one replica, or to nobody.

A `Placement` in which a GPU has two owners, or a replica lies on two nodes, cannot be made (ValueError: a defect, not
input). None is ever lost: idle GPUs are not stored, but are those that nobody owns.

GPUs are numbered over the whole cluster, node by node: GPU 3 of node 2 is number 2 * gpus_per_node + 3.
`libra.planner.packing` finds placements of plans.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Protocol

from libra.core.ids import NodeId, ReplicaId
from libra.cost.train_layout import TrainLayout
from libra.planner.plan import Plan


class Machines(Protocol):
    """Nodes with equally many GPUs: the experiment's `cluster`, or a `Placement`."""

    @property
    def num_nodes(self) -> int:
        """Nodes."""
        ...

    @property
    def gpus_per_node(self) -> int:
        """GPUs of each."""
        ...


@dataclass(frozen=True, slots=True)
class PlacedReplica:
    """A serving replica and its GPUs, ascending."""

    replica_id: ReplicaId
    node_id: NodeId
    gpus: tuple[int, ...]

    @property
    def tp(self) -> int:
        """TP degree: its number of GPUs."""
        return len(self.gpus)

    def __str__(self) -> str:
        """`replica 3 (TP 4, node 1)`."""
        return f"replica {self.replica_id} (TP {self.tp}, node {self.node_id})"


@dataclass(frozen=True, slots=True)
class Placement:
    """See the module. Replicas stand by ascending id, the trainer's GPUs by number.

    layout: of the trainer. It owns that many GPUs, and more only while it changes its size, when it holds the old and
    the new ones. next_replica_id: no replica had this id or a higher one; ids are never used twice, so that nothing
    said of a replica that is gone can be taken for another.
    """

    num_nodes: int
    gpus_per_node: int
    layout: TrainLayout
    trainer: tuple[int, ...]
    replicas: tuple[PlacedReplica, ...]
    next_replica_id: int = field(compare=False)

    def __post_init__(self) -> None:
        owners: dict[int, str] = {}
        for name, gpus in self._owners():
            for gpu in gpus:
                if gpu in owners:
                    raise ValueError(f"placement: GPU {gpu} belongs to {owners[gpu]} and to {name}")
                if not 0 <= gpu < self.num_gpus:
                    raise ValueError(f"placement: {name} has GPU {gpu} of a cluster with {self.num_gpus}")
                owners[gpu] = name
        for replica in self.replicas:
            if not replica.gpus or {gpu // self.gpus_per_node for gpu in replica.gpus} != {replica.node_id}:
                raise ValueError(f"placement: {replica} does not lie on its node, but on GPUs {replica.gpus}")
        ids = [replica.replica_id for replica in self.replicas]
        if any(a >= b for a, b in pairwise([*ids, self.next_replica_id])):
            raise ValueError(f"placement: replicas {ids} must ascend and stay below {self.next_replica_id}")
        if len(self.trainer) < self.layout.num_gpus:
            raise ValueError(
                f"placement: the trainer has {len(self.trainer)} GPUs and needs {self.layout.num_gpus}"
            )

    def _owners(self) -> Iterator[tuple[str, tuple[int, ...]]]:
        yield "the trainer", self.trainer
        for replica in self.replicas:
            yield f"replica {replica.replica_id}", replica.gpus

    def __str__(self) -> str:
        """`trainer on nodes 2-3; replica 0 (TP 4, node 0), ...; 4 idle`."""
        nodes = ", ".join(f"{len(gpus)} on node {node}" for node, gpus in self.trainer_by_node().items())
        replicas = ", ".join(map(str, self.replicas)) or "no replica"
        return f"trainer: {nodes}; {replicas}; {len(self.idle)} idle"

    @property
    def num_gpus(self) -> int:
        """All GPUs of the cluster."""
        return self.num_nodes * self.gpus_per_node

    @property
    def idle(self) -> tuple[int, ...]:
        """GPUs that nobody owns, ascending."""
        owned = {gpu for _, gpus in self._owners() for gpu in gpus}
        return tuple(gpu for gpu in range(self.num_gpus) if gpu not in owned)

    @property
    def plan(self) -> Plan:
        """The plan that this is a placement of. Raises UserError while there is no replica."""
        return Plan(self.layout, tuple(sorted((replica.tp for replica in self.replicas), reverse=True)))

    @property
    def train_gpus_by_node(self) -> tuple[int, ...]:
        """How many GPUs the trainer has of each node."""
        by_node = self.trainer_by_node()
        return tuple(len(by_node.get(NodeId(node), ())) for node in range(self.num_nodes))

    def trainer_by_node(self) -> dict[NodeId, tuple[int, ...]]:
        """The trainer's GPUs, by node."""
        by_node: dict[NodeId, tuple[int, ...]] = {}
        for gpu in self.trainer:
            node = NodeId(gpu // self.gpus_per_node)
            by_node[node] = (*by_node.get(node, ()), gpu)
        return by_node
