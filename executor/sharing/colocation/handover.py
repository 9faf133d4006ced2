"""The driver's tracking of in-memory weight snapshots for colocated engines, with a disk fallback."""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from libra.core.ids import ReplicaId


class SharingTrainer(Protocol):
    """The trainer client's methods for sharing and freeing weight snapshots."""

    async def share(self, version: int, engine_bytes: int) -> dict[str, Any]: ...
    async def unshare(self, ranks: Sequence[int]) -> None: ...


class Snapshots:
    """Tracks the in-memory weight snapshots that the trainer shares with colocated replicas.

    Args:
        ranks: The trainer ranks on each replica's GPUs.
        engine_bytes: The maximum size of an engine's weights on one GPU.
    """

    def __init__(
        self,
        trainer: SharingTrainer,
        ranks: Mapping[ReplicaId, Sequence[int]],
        engine_bytes: int,
        say: Callable[[str], None],
    ) -> None:
        self._trainer, self._ranks, self._engine_bytes, self._say = trainer, ranks, engine_bytes, say
        self._held: dict[ReplicaId, str] = {}
        self._enabled = True

    async def publish(self, version: int) -> bool:
        """Share the trainer's weights in memory with every replica, and return whether that succeeded.

        After one failure, this always returns False, and the caller must send weights through the disk.
        """
        self._held = {}
        if not self._enabled:
            return False
        shared = await self._trainer.share(version, self._engine_bytes)
        if "error" in shared:
            self.disable(shared["error"])
            return False
        for replica_id, ranks in self._ranks.items():
            handles = [shared["handles"][rank] for rank in ranks]
            self._held[replica_id] = json.dumps(shared | {"handles": handles})
        return True

    def held_for(self, replica_id: ReplicaId) -> str | None:
        """Return the JSON with which a replica loads its shared weights, or None if they were freed."""
        return self._held.get(replica_id)

    async def release(self, replica_id: ReplicaId) -> None:
        """Free the snapshot on this replica's GPUs."""
        if replica_id in self._held:
            await self._trainer.unshare(self._ranks[replica_id])
            self._held.pop(replica_id, None)

    def disable(self, why: str) -> None:
        """Warn, and transfer weights through the disk for the rest of this run attempt."""
        if self._enabled:
            self._enabled = False
            self._say(f"warning: weights cannot be shared in memory, so they go through the disk: {why}")
