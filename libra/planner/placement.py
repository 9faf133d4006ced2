"""Assigns GPUs to a plan's trainer and rollout replicas, moving as little as possible.

GPUs are numbered node by node. On each node, the trainer gets a multiple of gcd(TP x CP, node size) GPUs.
When the plan changes, the trainer and the replicas that are still needed keep their GPUs and ids, unless they
must make room for a larger replica or group of trainer GPUs.

`place` uses deterministic best-fit decreasing bin packing. If the sizes divide one another, as powers of two
do, it finds a placement whenever one exists. With other sizes it may miss one, as it may for a replica that
spans nodes, for which nothing is moved aside.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Protocol

from libra.core.bookkeeping.ranks import node_shares
from libra.core.errors import UserError
from libra.core.ids import NodeId, ReplicaId
from libra.cost.training.layout import TrainLayout
from libra.planner.problem import Plan


class Machines(Protocol):
    """A cluster of equally sized nodes, such as the experiment's `cluster` or a `Placement`."""

    @property
    def num_nodes(self) -> int:
        """The number of nodes."""
        ...

    @property
    def gpus_per_node(self) -> int:
        """The number of GPUs on each node."""
        ...


@dataclass(frozen=True, slots=True)
class PlacedReplica:
    """A rollout replica with its node and its GPU indices in ascending order."""

    replica_id: ReplicaId
    node_id: NodeId
    gpus: tuple[int, ...]

    @property
    def tp(self) -> int:
        """The replica's TP size, which is its number of GPUs."""
        return len(self.gpus)

    def __str__(self) -> str:
        """Format the replica, as in `replica 3 (TP 4, node 1)`."""
        return f"replica {self.replica_id} (TP {self.tp}, node {self.node_id})"


@dataclass(frozen=True, slots=True)
class Placement:
    """An assignment of the cluster's GPUs to the trainer and the rollout replicas.

    Attributes:
        layout: The trainer's parallel layout.
        trainer: The trainer's GPUs, in ascending order. During a resize, both its old and new GPUs.
        replicas: The replicas, in ascending order of id.
        next_replica_id: An id above all used so far. Ids are never reused, so a message about a removed
            replica cannot be attributed to another.

    Raises:
        ValueError: If the assignment is invalid, for example if a GPU has two owners or a replica is not on
            its node.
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
            nodes = {node for node, _ in node_shares(replica.node_id, replica.tp, self.gpus_per_node)}
            if {gpu // self.gpus_per_node for gpu in replica.gpus} != nodes:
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
        """Summarize the placement, as in `trainer: 8 on node 1; replica 0 (TP 4, node 0); 4 idle`."""
        nodes = ", ".join(f"{len(gpus)} on node {node}" for node, gpus in self.trainer_by_node().items())
        replicas = ", ".join(map(str, self.replicas)) or "no replica"
        return f"trainer: {nodes}; {replicas}; {len(self.idle)} idle"

    @property
    def num_gpus(self) -> int:
        """The total number of GPUs in the cluster."""
        return self.num_nodes * self.gpus_per_node

    @property
    def idle(self) -> tuple[int, ...]:
        """The unassigned GPUs, in ascending order."""
        owned = {gpu for _, gpus in self._owners() for gpu in gpus}
        return tuple(gpu for gpu in range(self.num_gpus) if gpu not in owned)

    @property
    def plan(self) -> Plan:
        """The plan that this placement implements. Raises UserError if there is no replica."""
        return Plan(self.layout, tuple(sorted((replica.tp for replica in self.replicas), reverse=True)))

    @property
    def train_gpus_by_node(self) -> tuple[int, ...]:
        """The number of trainer GPUs on each node."""
        by_node = self.trainer_by_node()
        return tuple(len(by_node.get(NodeId(node), ())) for node in range(self.num_nodes))

    def trainer_by_node(self) -> dict[NodeId, tuple[int, ...]]:
        """Return the trainer's GPU indices, grouped by node."""
        by_node: dict[NodeId, tuple[int, ...]] = {}
        for gpu in self.trainer:
            node = NodeId(gpu // self.gpus_per_node)
            by_node[node] = (*by_node.get(node, ()), gpu)
        return by_node


def place(
    plan: Plan, cluster: Machines, current: Placement | None = None, *, beside: bool = False
) -> Placement:
    """Assign the cluster's GPUs to a plan's trainer and replicas, staying close to `current`.

    Args:
        beside: Give new replicas only GPUs that no current replica uses, so that they can start while the old
            ones serve.

    Raises:
        UserError: If the plan does not fit. The message is one line.
    """
    packing = _Packing(plan.train, Counter(plan.rollout_tp), cluster, beside=beside)
    if plan.num_gpus > packing.num_gpus:
        raise UserError(
            f"the plan takes {plan.num_gpus} GPUs and the cluster has {packing.num_gpus}; use a smaller plan"
        )
    if current is not None:
        packing.keep(current)
    packing.fill()
    return packing.placement(current)


def first_fit(tp_list: list[int], gpus_per_node: int) -> list[NodeId]:
    """Return a node id for each replica, packing the replicas onto nodes by first-fit decreasing.

    A replica larger than a node takes consecutive whole nodes, and gets the id of the first. No other replica
    spans nodes.
    """
    nodes = [NodeId(0)] * len(tp_list)
    free: list[int] = []
    for i in sorted(range(len(tp_list)), key=lambda i: -tp_list[i]):
        node = next((n for n, room in enumerate(free) if room >= tp_list[i]), len(free))
        for each, count in node_shares(node, tp_list[i], gpus_per_node):
            if each == len(free):
                free.append(gpus_per_node)
            free[each] -= count
        nodes[i] = NodeId(node)
    return nodes


def train_gpus_at_start(
    layout: TrainLayout,
    cluster: Machines,
    replicas: Iterable[tuple[ReplicaId, int, NodeId]],
    *,
    colocate: bool,
) -> tuple[int, ...]:
    """Return the number of trainer GPUs on each node at the start of a run.

    A colocated trainer shares the first replicas' GPUs. Otherwise it uses GPUs that the replicas leave free.

    Raises:
        UserError: If the replicas or the trainer do not fit.
    """
    if not colocate:
        return adopt(layout, cluster, replicas).train_gpus_by_node
    by_node = [0] * cluster.num_nodes
    for replica_id, tp, node in replicas:
        if node >= cluster.num_nodes:
            raise UserError(f"replica {replica_id} of TP {tp} does not fit on any node beside the others")
        if sum(by_node) < layout.num_gpus:
            for each, count in node_shares(node, tp, cluster.gpus_per_node):
                by_node[each] += count
    return tuple(by_node)


def adopt(
    layout: TrainLayout, cluster: Machines, replicas: Iterable[tuple[ReplicaId, int, NodeId]]
) -> Placement:
    """Build a placement from already running replicas, putting the trainer on the emptiest nodes.

    Args:
        replicas: The id, TP size and node of each replica.

    Raises:
        UserError: If a node is oversubscribed or the trainer does not fit on the remaining GPUs.
    """
    packing = _Packing(layout, Counter(), cluster, beside=True)
    taken = [node * cluster.gpus_per_node for node in range(cluster.num_nodes)]
    for replica_id, tp, node in sorted(replicas):
        shares = node_shares(node, tp, cluster.gpus_per_node)
        if any(not 0 <= each < cluster.num_nodes or packing.free[each] < count for each, count in shares):
            raise UserError(f"replica {replica_id} of TP {tp} does not fit on node {node} beside the others")
        gpus = range(taken[node], taken[node] + tp)
        packing.stay(PlacedReplica(replica_id, node, tuple(gpus)))
        taken[node] += tp
    packing.fill()
    return packing.placement(None)


class _Packing:
    """The bin-packing state while a plan is placed, as GPU counts per node.

    Specific GPUs are chosen last, by `placement`.

    Attributes:
        granule: The number of GPUs that the trainer acquires or releases as a unit.
        missing: The number of GPUs that the trainer still needs.
        wanted: The number of replicas still to place, by TP size.
        leaving: The number of GPUs on each node that old replicas or the trainer will release.
    """

    def __init__(self, layout: TrainLayout, wanted: Counter[int], cluster: Machines, *, beside: bool) -> None:
        self.layout = layout
        self.cluster = cluster
        self.nodes = range(cluster.num_nodes)
        self.num_gpus = cluster.num_nodes * cluster.gpus_per_node
        self.granule = math.gcd(layout.tp * layout.cp, cluster.gpus_per_node)
        self.missing = layout.num_gpus
        self.wanted = wanted
        self.beside = beside
        self.free = [cluster.gpus_per_node] * cluster.num_nodes
        self.leaving = [0] * cluster.num_nodes
        self.trainer = [0] * cluster.num_nodes
        self.staying: list[list[PlacedReplica]] = [[] for _ in self.nodes]
        self.coming: list[list[int]] = [[] for _ in self.nodes]

    # Existing assignments

    def keep(self, current: Placement) -> None:
        """Keep the trainer GPUs and replicas that the new plan still needs, and release the rest."""
        had = [0] * len(self.nodes)
        for node, gpus in current.trainer_by_node().items():
            had[node] = len(gpus)
            self.trainer[node] = len(gpus) - len(gpus) % self.granule
        surplus = sum(self.trainer) - self.layout.num_gpus
        for node in sorted(self.nodes, key=lambda node: (self.trainer[node], node)):  # Full nodes last.
            released = max(0, min(surplus, self.trainer[node]))
            self.trainer[node] -= released
            surplus -= released
        self.missing -= sum(self.trainer)
        for node in self.nodes:
            self.free[node] -= had[node]
            if self.missing:  # The trainer moves, which must wait until old replicas have freed their GPUs.
                self.leaving[node] += had[node] - self.trainer[node]
            else:
                self.free[node] += had[node] - self.trainer[node]
        self._keep_replicas(current)

    def _keep_replicas(self, current: Placement) -> None:
        """Keep the needed replicas, and remove surplus ones from the nodes that would end up emptiest."""
        surplus = Counter(replica.tp for replica in current.replicas) - self.wanted
        on_node: list[list[PlacedReplica]] = [[] for _ in self.nodes]
        for replica in current.replicas:
            on_node[replica.node_id].append(replica)

        def room(node: int) -> int:
            going = Counter(replica.tp for replica in on_node[node]) & surplus
            return self.free[node] + (self.trainer[node] if self.missing else 0) + sum(going.elements())

        for node in sorted(self.nodes, key=lambda node: (-room(node), -node)):
            for replica in on_node[node]:
                if surplus[replica.tp] > 0:
                    surplus[replica.tp] -= 1
                    for each, count in node_shares(node, replica.tp, self.cluster.gpus_per_node):
                        self.free[each] -= count
                        self.leaving[each] += count
                else:
                    self.wanted[replica.tp] -= 1
                    self.stay(replica)

    def stay(self, replica: PlacedReplica) -> None:
        """Keep a replica on its current GPUs."""
        self.staying[replica.node_id].append(replica)
        self._take(replica.node_id, replica.tp)

    def _take(self, node: int, tp: int) -> None:
        for each, count in node_shares(node, tp, self.cluster.gpus_per_node):
            self.free[each] -= count

    # New assignments

    def fill(self) -> None:
        """Allocate GPUs to all replicas and trainer ranks that are not yet placed."""
        if self.beside:
            for tp in sorted(self.wanted, reverse=True):
                self._put_replicas(tp)
        for node in self.nodes:
            self.free[node] += self.leaving[node]
        for size in sorted({*self.wanted, self.granule}, reverse=True):
            if size == self.granule:
                self._put_trainer()
            self._put_replicas(size)

    def _put_on_whole_nodes(self, tp: int) -> None:
        whole = [self.cluster.gpus_per_node] * (tp // self.cluster.gpus_per_node)
        node = next((node for node in self.nodes if self.free[node : node + len(whole)] == whole), None)
        if node is None:
            raise UserError(f"no {len(whole)} consecutive nodes are free for a replica of TP {tp}")
        self.coming[node].append(tp)
        self._take(node, tp)
        self.wanted[tp] -= 1

    def _put_replicas(self, tp: int) -> None:
        per_node = self.cluster.gpus_per_node
        while self.wanted[tp] > 0 and tp > per_node and tp % per_node == 0:
            self._put_on_whole_nodes(tp)
        while self.wanted[tp] > 0:
            able = [node for node in self.nodes if self.free[node] >= tp]
            if not able:
                able = [self._evict_for(tp, f"a replica of TP {tp}")]
            for node in sorted(able, key=lambda node: (self.free[node], node)):
                num = min(self.wanted[tp], self.free[node] // tp)
                self.coming[node] += [tp] * num
                self.free[node] -= tp * num
                self.wanted[tp] -= num

    def _put_trainer(self) -> None:
        """Place the trainer on as few nodes as possible.

        Prefer high-numbered nodes, because replicas fill the low-numbered ones first.
        """
        while self.missing > 0:
            usable = [free - free % self.granule for free in self.free]
            part = min(self.missing, max(usable))
            if part == 0:
                part = self.granule
                node = self._evict_for(part, f"{part} GPUs of the trainer")
            else:
                able = (node for node in self.nodes if usable[node] >= part)
                node = min(able, key=lambda node: (usable[node], -self.trainer[node], -node))
            self.trainer[node] += part
            self.free[node] -= part
            self.missing -= part

    # Evictions

    def _evict_for(self, size: int, what: str) -> int:
        """Free `size` GPUs on the node where that displaces the least, and return that node.

        Only allocations smaller than `size` are displaced. Packing goes from large to small, so they are
        placed again later. `what` describes the new owner for the error if no node can make room.
        """
        moves = [
            (*move, node) for node in self.nodes if (move := self._choose_evictions(node, size)) is not None
        ]
        if self.beside or not moves:
            where = "beside the old replicas" if self.beside else "though there are enough GPUs in all"
            raise UserError(f"no node has room for {what}, {where}")
        from_trainer, _, moved, node = min(moves, key=lambda move: (move[0], move[1], move[3]))
        for replica in moved:
            self.staying[node].remove(replica)
            self.wanted[replica.tp] += 1
            self.free[node] += replica.tp
        self.trainer[node] -= from_trainer
        self.free[node] += from_trainer
        self.missing += from_trainer
        return node

    def _choose_evictions(self, node: int, size: int) -> tuple[int, int, list[PlacedReplica]] | None:
        """Choose which replicas and trainer GPUs to move off `node` so that `size` GPUs are free.

        Only allocations smaller than `size` may move.

        Returns:
            The number of trainer GPUs to move, the number of replica GPUs to move, and those replicas. None
                if too few GPUs can be freed.
        """
        short = size - self.free[node]
        moved: list[PlacedReplica] = []
        smaller = sorted((each for each in self.staying[node] if each.tp < size), key=lambda each: -each.tp)
        for replica in smaller:
            if replica.tp <= short:
                moved.append(replica)
                short -= replica.tp
        rest = [replica for replica in smaller if replica not in moved]
        if short > 0 and rest:  # Evict one replica that is larger than the shortfall.
            moved.append(rest[-1])
            short -= rest[-1].tp
        from_trainer = 0
        if short > 0 and self.granule < size:
            from_trainer = min(self.trainer[node], math.ceil(short / self.granule) * self.granule)
        if short > from_trainer:
            return None
        return from_trainer, sum(replica.tp for replica in moved), moved

    # GPU indices

    def placement(self, current: Placement | None) -> Placement:
        """Turn the per-node counts into specific GPU indices and return the placement.

        Owners that stay keep their GPUs. New replicas choose largest first, and prefer GPUs that no old
        replica uses.
        """
        per_node = self.cluster.gpus_per_node
        next_id = 0 if current is None else current.next_replica_id
        had = {} if current is None else current.trainer_by_node()
        old = () if current is None else current.replicas
        serving = {gpu for replica in old for gpu in replica.gpus}
        trainer: list[int] = []
        replicas: list[PlacedReplica] = []
        for node in self.nodes:
            kept = had.get(NodeId(node), ())[: self.trainer[node]]
            taken = {*kept, *(gpu for replica in self.staying[node] for gpu in replica.gpus)}
            gpus = (gpu for gpu in range(node * per_node, (node + 1) * per_node) if gpu not in taken)
            free = sorted(gpus, key=lambda gpu: (gpu in serving, gpu in had.get(NodeId(node), ()), gpu))
            replicas += self.staying[node]
            for tp in self.coming[node]:
                own = range(node * per_node, node * per_node + tp) if tp > per_node else sorted(free[:tp])
                replicas.append(PlacedReplica(ReplicaId(next_id), NodeId(node), tuple(own)))
                next_id += 1
                del free[:tp]
            trainer += [*kept, *free[: self.trainer[node] - len(kept)]]
        replicas.sort(key=lambda replica: replica.replica_id)
        next_id = max([next_id, *(replica.replica_id + 1 for replica in replicas)])
        return Placement(
            self.cluster.num_nodes, per_node, self.layout, tuple(sorted(trainer)), tuple(replicas), next_id
        )
