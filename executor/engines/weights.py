"""Where engines get their weights from: what the executor's weight sync offers them.

Each kind of `WeightUpdate` leaves a running engine serving one whole version.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from executor.engines._http.client import EngineClient
from executor.engines.command import Device, Installed
from executor.trainer.buckets import BUCKET_BYTES
from libra.core.ids import ReplicaId, WeightVersion


@dataclass(frozen=True, slots=True)
class DiskUpdate:
    """Read them from a folder of HF safetensors that the engine's machine sees."""

    path: str


@dataclass(frozen=True, slots=True)
class Packing:
    """bucket_bytes: 0 for tensor by tensor. at_init: the engine is told when it joins, not with each update.

    splits: buckets are cut at exactly `bucket_bytes`, through tensors, as vLLM expects from 0.35 on.
    """

    bucket_bytes: int = 0
    at_init: bool = False
    splits: bool = False

    def fields(self, *, init: bool) -> dict[str, object]:
        """What to add to the request for joining, or to that for an update."""
        if not self.bucket_bytes or init != self.at_init:
            return {}
        # With two buffers, vLLM before 0.33 can overwrite one while it still copies a MoE's experts out of it.
        return {"packed": True, "packed_buffer_size_bytes": self.bucket_bytes, "packed_num_buffers": 1}

    @classmethod
    def for_engines(cls, installed: Installed | None) -> "Packing":
        """The format that this vLLM receives. Unknown and untested versions get single tensors, which all take."""
        if installed is not None and installed.device is Device.CPU:
            return cls(BUCKET_BYTES)
        if installed is None or installed.release is None or not installed.is_tested:
            return UNPACKED
        return cls(BUCKET_BYTES, installed.packs_at_init, installed.release >= (0, 35))


UNPACKED = Packing()


async def _stay() -> None:
    """There is no group to leave."""


@dataclass(frozen=True, slots=True)
class BroadcastUpdate:
    """Take them from the trainer, rank 0 of a group that it shares with this replica's workers.

    join, send: the trainer's side of the rendezvous and of the broadcast; each runs while the engine does its own.
    join is called once for each `sender`, which counts the trainer's restarts. dtypes: names of torch types.
    Tensors go in this order. done: called when the load has ended, however it did. leave: frees the trainer's
    side of the group, and aborts its transfer, once the engine has stopped.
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
    leave: Callable[[], Awaitable[None]] = _stay


@dataclass(frozen=True, slots=True)
class JointUpdate:
    """Take them in one transfer with the other replicas that wait: a broadcast, or a colocated trainer's handover.

    load: called once the engine stands still. It has deadlines of its own, since it also waits for the others, and
    returns a folder if the engine has to load that instead. colocated: the engine must first free its KV cache.
    done, leave: as for `BroadcastUpdate`.
    """

    load: Callable[[EngineClient], Awaitable[DiskUpdate | None]]
    done: Callable[[], None]
    colocated: bool = False
    leave: Callable[[], Awaitable[None]] = _stay


@dataclass(frozen=True, slots=True)
class SnapshotUpdate:
    """Copy them from a snapshot of the model (`executor.sharing.colocation.snapshot`). Runs use a `JointUpdate`.

    release: frees that memory. fall_back(why): gives the same weights on disk, if the engine cannot map it.
    """

    snapshot: str
    release: Callable[[], Awaitable[None]]
    fall_back: Callable[[str], Awaitable[DiskUpdate]]


WeightUpdate: TypeAlias = DiskUpdate | BroadcastUpdate | JointUpdate | SnapshotUpdate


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
