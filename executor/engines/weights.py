"""Where engines get their weights from: what the executor's weight sync offers them.

Each kind of `WeightUpdate` leaves a running engine serving one whole version.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from executor.engines.client import EngineClient
from libra.core.ids import ReplicaId, WeightVersion


@dataclass(frozen=True, slots=True)
class DiskUpdate:
    """Read them from a folder of HF safetensors that the engine's machine sees."""

    path: str


@dataclass(frozen=True, slots=True)
class Packing:
    """bucket_bytes: 0 for tensor by tensor. at_init: the engine is told when it joins, not with each update."""

    bucket_bytes: int = 0
    at_init: bool = False

    def fields(self, *, init: bool) -> dict[str, object]:
        """What to add to the request for joining, or to that for an update."""
        if not self.bucket_bytes or init != self.at_init:
            return {}
        return {"packed": True, "packed_buffer_size_bytes": self.bucket_bytes}


UNPACKED = Packing()


@dataclass(frozen=True, slots=True)
class BroadcastUpdate:
    """Take them from the trainer, rank 0 of a group that it shares with this replica's workers.

    join, send: the trainer's side of the rendezvous and of the broadcast; each runs while the engine does its own.
    join is called once for each `sender`, which counts the trainer's restarts. dtypes: names of torch types.
    Tensors go in this order. done: called when the load has ended, however it did.
    """

    master_address: str
    master_port: int
    world_size: int
    join: Callable[[], Awaitable[object]]
    send: Callable[[], Awaitable[object]]
    names: tuple[str, ...]
    dtypes: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    rank_offset: int = 1
    packing: Packing = UNPACKED
    done: Callable[[], None] = lambda: None
    sender: int = 0


@dataclass(frozen=True, slots=True)
class SnapshotUpdate:
    """Copy them from memory that a colocated trainer shares (`executor.colocation`).

    release: frees that memory. fall_back(why): gives the same weights on disk, if the engine cannot map it.
    """

    snapshot: str
    release: Callable[[], Awaitable[None]]
    fall_back: Callable[[str], Awaitable[DiskUpdate]]


WeightUpdate: TypeAlias = DiskUpdate | BroadcastUpdate | SnapshotUpdate


class WeightSource(Protocol):
    """The published weights."""

    def launch_from(self) -> tuple[str, WeightVersion]:
        """Folder of a whole HF model that an engine can be launched from, and the version in it."""
        ...

    def published_version(self) -> WeightVersion:
        """The newest version that engines may load."""
        ...

    async def update(self, replica_id: ReplicaId, version: WeightVersion, tp: int) -> WeightUpdate:
        """How this replica of `tp` GPUs gets that version. Raises UserError where it cannot be had any more."""
        ...

    async def verify(self, replica_id: ReplicaId, version: WeightVersion, client: EngineClient) -> None:
        """Whether the engine serves that version indeed, if that is to be checked. Raises UserError if not."""
        ...
