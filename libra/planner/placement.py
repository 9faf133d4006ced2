"""Assigns GPUs to the trainer and the replicas of a plan, moving as little as possible.

GPUs are numbered node by node. A `Placement` raises ValueError if a GPU has two owners or a replica spans nodes. The
trainer's share of a node is a multiple of TP x CP, or of the part that fits a node. Replicas common to the old and
new plan keep their ids and GPUs, as does the trainer, unless they block something larger.

`place` is deterministic best-fit decreasing. It finds a placement whenever one exists if the sizes divide one
another, as powers of two do. With other sizes it may miss one.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Protocol

from libra.core._bookkeeping.ranks import node_shares
from libra.core.errors import UserError
from libra.core.ids import NodeId, ReplicaId
from libra.cost.training.layout import TrainLayout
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


def place(
    plan: Plan, cluster: Machines, current: Placement | None = None, *, beside: bool = False
) -> Placement:
    """The plan on the GPUs of `cluster`, near to `current`.

    beside: new replicas get only GPUs that no replica has now, so that they can start while the old ones serve.
    Raises UserError, in one line, where that cannot be.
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
    """Node of each replica: largest first into the first node with room, so that none is split.

    A replica larger than a node takes consecutive whole nodes, and is known by the first of them.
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
    """The trainer's GPUs on each node: beside the replicas, or those of the first ones. Raises UserError."""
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
    """What runs already, by (id, TP degree, node) of each replica; the trainer has the emptiest nodes.

    Raises UserError where a node would have to hold more than it has, or the trainer does not fit beside them.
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
    """GPUs of each node while a plan is laid out. Only their numbers count, until `placement` says which.

    granule: GPUs that the trainer takes or leaves together. missing: GPUs that it still has to get. wanted: replicas
    still to be placed, by TP degree. leaving: GPUs on each node that old replicas or the trainer give up.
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

    # What is there

    def keep(self, current: Placement) -> None:
        """Keep of the trainer and the replicas what the plan has too; the rest is leaving."""
        had = [0] * len(self.nodes)
        for node, gpus in current.trainer_by_node().items():
            had[node] = len(gpus)
            self.trainer[node] = len(gpus) - len(gpus) % self.granule
        surplus = sum(self.trainer) - self.layout.num_gpus
        for node in sorted(self.nodes, key=lambda node: (self.trainer[node], node)):  # whole nodes last
            given_up = max(0, min(surplus, self.trainer[node]))
            self.trainer[node] -= given_up
            surplus -= given_up
        self.missing -= sum(self.trainer)
        for node in self.nodes:
            self.free[node] -= had[node]
            if self.missing:  # it moves, which can only be when old replicas have made room
                self.leaving[node] += had[node] - self.trainer[node]
            else:
                self.free[node] += had[node] - self.trainer[node]
        self._keep_replicas(current)

    def _keep_replicas(self, current: Placement) -> None:
        """Where there are too many of a TP degree, those go that together free the most of a node."""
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
        """This replica keeps its GPUs."""
        self.staying[replica.node_id].append(replica)
        self._take(replica.node_id, replica.tp)

    def _take(self, node: int, tp: int) -> None:
        for each, count in node_shares(node, tp, self.cluster.gpus_per_node):
            self.free[each] -= count

    # What comes

    def fill(self) -> None:
        """Find room for everything that is wanted."""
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
                able = [self._make_room(tp, f"a replica of TP {tp}")]
            for node in sorted(able, key=lambda node: (self.free[node], node)):
                num = min(self.wanted[tp], self.free[node] // tp)
                self.coming[node] += [tp] * num
                self.free[node] -= tp * num
                self.wanted[tp] -= num

    def _put_trainer(self) -> None:
        """As few nodes as there can be, the last ones first: replicas fill from the other end."""
        while self.missing > 0:
            usable = [free - free % self.granule for free in self.free]
            part = min(self.missing, max(usable))
            if part == 0:
                part = self.granule
                node = self._make_room(part, f"{part} GPUs of the trainer")
            else:
                able = (node for node in self.nodes if usable[node] >= part)
                node = min(able, key=lambda node: (usable[node], -self.trainer[node], -node))
            self.trainer[node] += part
            self.free[node] -= part
            self.missing -= part

    # What has to move

    def _make_room(self, size: int, what: str) -> int:
        """Free `size` GPUs of the node where that moves the least. What moves is smaller, so its turn comes later."""
        moves = [(*move, node) for node in self.nodes if (move := self._move(node, size)) is not None]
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

    def _move(self, node: int, size: int) -> tuple[int, int, list[PlacedReplica]] | None:
        """GPUs of the trainer and of replicas, and these, that make room; None if what is smaller is not enough."""
        short = size - self.free[node]
        moved: list[PlacedReplica] = []
        smaller = sorted((each for each in self.staying[node] if each.tp < size), key=lambda each: -each.tp)
        for replica in smaller:
            if replica.tp <= short:
                moved.append(replica)
                short -= replica.tp
        rest = [replica for replica in smaller if replica not in moved]
        if short > 0 and rest:  # one too large by itself
            moved.append(rest[-1])
            short -= rest[-1].tp
        from_trainer = 0
        if short > 0 and self.granule < size:
            from_trainer = min(self.trainer[node], math.ceil(short / self.granule) * self.granule)
        if short > from_trainer:
            return None
        return from_trainer, sum(replica.tp for replica in moved), moved

    # Which GPUs

    def placement(self, current: Placement | None) -> Placement:
        """Numbers for all: who stays keeps his; new replicas, the largest first, prefer GPUs that no replica has."""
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
