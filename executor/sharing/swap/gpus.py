"""Tracking of the trainer's GPU indices on each node. The controller only counts GPUs.

A GPU belongs to the trainer, belongs to an engine (`executor.engines.replica_state`) or is free. On a CPU, all index
tuples are empty.
"""

from collections.abc import Collection, Iterable

from executor.engines.replica_state import ReplicaStates
from libra.core.errors import UserError
from libra.core.ids import NodeId


class GpuLedger:
    """Tracks which GPUs of each node belong to the trainer.

    Initially these are all GPUs that `states`, the registry of rollout replicas, may not use.
    """

    def __init__(self, states: ReplicaStates, gpus_per_node: int) -> None:
        self._states = states
        self._gpus_per_node = gpus_per_node

    def of_trainer(self, node_id: NodeId) -> tuple[int, ...]:
        """Return the trainer's GPU indices on a node in ascending order, including borrowed ones."""
        if not self._states.allowed:
            return ()
        return tuple(gpu for gpu in range(self._gpus_per_node) if gpu not in self._states.allowed[node_id])

    def take(self, node_id: NodeId, count: int, prefer: Collection[int] = ()) -> tuple[int, ...]:
        """Assign `count` free GPUs to the trainer and return them, or raise UserError.

        Await `vacated` before using them, because a lost engine is reported before its memory is free.
        """
        if not self._states.allowed:
            return ()
        free = sorted(self._states.free_gpus(node_id), key=lambda gpu: gpu not in prefer)
        if len(free) < count:
            raise UserError(f"{len(free)} GPUs of node {node_id} are free, and the trainer needs {count}")
        self._states.allowed[node_id].difference_update(free[:count])
        return tuple(sorted(free[:count]))

    async def vacated(self, node_id: NodeId, gpus: Collection[int]) -> None:
        """Wait until all stopped or lost engines on these GPUs have exited."""
        await self._states.wait_vacated(node_id, gpus)

    def give_back(self, node_id: NodeId, gpus: Iterable[int]) -> None:
        """Release GPUs that the trainer has left, so that rollout replicas may use them."""
        for gpu in gpus:
            self._states.allowed[node_id].add(gpu)
