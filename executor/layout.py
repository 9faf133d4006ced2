"""Where the trainer's ranks and the engines of a real run begin: nodes as in the simulator, and GPUs on them."""

from dataclasses import dataclass

from executor.engines.launch import ReplicaPlan
from libra.config.schema import ClusterConfig
from libra.core.ids import NodeId, ReplicaId
from libra.cost.train_layout import TrainLayout
from libra.planner.packing import adopt, first_fit


@dataclass(frozen=True, slots=True)
class RunLayout:
    """On each node the trainer has the first GPUs. train_gpus: how many, by node. on_gpus: false where processes on a
    CPU stand for them, and then nobody is given any."""

    gpus_per_node: int
    train_gpus: tuple[int, ...]
    replicas: tuple[ReplicaPlan, ...]
    on_gpus: bool

    @property
    def ranks(self) -> dict[NodeId, int]:
        """Number of trainer ranks on each node that has some, in the order of ranks."""
        return {NodeId(node): count for node, count in enumerate(self.train_gpus) if count}

    @property
    def used_nodes(self) -> list[NodeId]:
        """Those with a program, ascending."""
        return sorted({*self.ranks, *(replica.node_id for replica in self.replicas)})

    @property
    def replica_gpus(self) -> list[range]:
        """By node, the GPUs that the trainer leaves."""
        return [range(first, self.gpus_per_node) for first in self.train_gpus] if self.on_gpus else []


def lay_out(cluster: ClusterConfig, train: TrainLayout, tp_list: list[int], *, on_gpus: bool) -> RunLayout:
    """Raises UserError where they do not fit the nodes."""
    nodes = first_fit(tp_list, cluster.gpus_per_node)
    wanted = [(ReplicaId(i), tp, nodes[i]) for i, tp in enumerate(tp_list)]
    train_gpus = adopt(train, cluster, wanted).train_gpus_by_node
    taken, replicas = list(train_gpus), list[ReplicaPlan]()
    for replica_id, tp, node in wanted:
        gpus = tuple(range(taken[node], taken[node] + tp)) if on_gpus else ()
        replicas.append(ReplicaPlan(replica_id, tp, node, gpus))
        taken[node] += tp
    return RunLayout(cluster.gpus_per_node, train_gpus, tuple(replicas), on_gpus)
