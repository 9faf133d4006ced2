"""Which GPUs of each node are the trainer's. The controller only counts GPUs; this knows their indices.

A GPU is the trainer's, an engine's (`executor.engines.lives`) or free. On a CPU nobody has any, and all tuples of
indices are empty.
"""

from collections.abc import Collection, Iterable

from executor.engines.lives import Lives
from libra.core.errors import UserError
from libra.core.ids import NodeId, ReplicaId


class GpuLedger:
    """At first the trainer has the GPUs that `lives` may not give to replicas."""

    def __init__(self, lives: Lives, gpus_per_node: int) -> None:
        self._lives = lives
        self._gpus_per_node = gpus_per_node

    def of_trainer(self, node_id: NodeId) -> tuple[int, ...]:
        """Ascending; lent ones are among them."""
        if not self._lives.allowed:
            return ()
        return tuple(gpu for gpu in range(self._gpus_per_node) if gpu not in self._lives.allowed[node_id])

    def left_by(self, replica_id: ReplicaId) -> tuple[NodeId, tuple[int, ...]]:
        """Where a replica runs, or ran last. It starts there again if those GPUs are free."""
        plan = self._lives[replica_id].plan
        return plan.node_id, plan.gpus

    def take(self, node_id: NodeId, count: int, prefer: Collection[int] = ()) -> tuple[int, ...]:
        """Give the trainer `count` free GPUs, and return them. Raises UserError.

        Call `vacated` before they are used: a lost engine is reported before its memory is free.
        """
        if not self._lives.allowed:
            return ()
        free = sorted(self._lives.free_gpus(node_id), key=lambda gpu: gpu not in prefer)
        if len(free) < count:
            raise UserError(f"{len(free)} GPUs of node {node_id} are free, and the trainer needs {count}")
        self._lives.allowed[node_id].difference_update(free[:count])
        return tuple(sorted(free[:count]))

    async def vacated(self, node_id: NodeId, gpus: Collection[int]) -> None:
        """Wait until no engine that was stopped or lost is left on these GPUs."""
        await self._lives.wait_vacated(node_id, gpus)

    def give_back(self, node_id: NodeId, gpus: Iterable[int]) -> None:
        """The trainer has left these GPUs, and replicas may start on them."""
        for gpu in gpus:
            self._lives.allowed[node_id].add(gpu)
