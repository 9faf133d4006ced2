"""Direct weight sync: all ranks gather the weights on device, and rank 0 sends them to the engines.

It runs between steps on the training thread, so NCCL operations have a single order. The two latest published
versions are also kept in host memory, one copy per shard, for engines that request them late.
"""

from collections import deque
from typing import Any

from torch import Tensor

from executor.trainer.colocation.bucket_sender import BucketSender
from executor.trainer.colocation.offload import host_tensor
from executor.trainer.common.backend import Stream
from executor.trainer.common.transfer import DirectTransfer, Snapshot
from libra.core.errors import UserError


class Publisher:
    """A per-rank store of recent weight versions, from which rollout engines are updated.

    Args:
        transfer: The sender that broadcasts weights to engines, used only on rank 0.
        control: The ranks' CPU process group, which coordinates transfers to colocated engines.
    """

    def __init__(self, stream: Stream, transfer: DirectTransfer, rank: int, control: Any = None) -> None:
        self.handover = BucketSender(stream, rank, control)
        self._stream, self._transfer, self._rank = stream, transfer, rank
        self._kept: dict[int, dict[Any, Tensor]] = {}  # By version, oldest first.

    def publish(self, version: int) -> None:
        """Copy the current weights to host memory as `version`."""
        self._transfer.free_closed()
        if version not in self._kept:
            copies = self._kept.pop(next(iter(self._kept))) if len(self._kept) == 2 else {}
            for shard, weight in self._stream.held():
                if shard not in copies:
                    copies[shard] = host_tensor(weight.numel(), weight.dtype).view(weight.shape)
                copies[shard].copy_(weight)
            self._kept[version] = copies

    def info(self) -> dict[str, Any]:
        """Return the latest published version and each weight's name, dtype and shape."""
        return {"version": self._newest(), "weights": Snapshot(0, self._stream.described).info()}

    def push(self, replica_id: int, version: int, current_version: int) -> dict[str, Any]:
        """Broadcast a published weight version to a replica's group of engines.

        A failed transfer raises `UserError` on rank 0, and training can continue.
        """
        kept = self.kept(version)
        weights = self._stream.read(None if version == current_version else kept)
        try:
            tensors = (tensor for _, tensor in weights)
            return {"bytes": self._transfer.send(replica_id, version, tensors) if self._rank == 0 else 0}
        finally:
            deque(weights, maxlen=0)  # Every rank must finish all the gathers.

    def kept(self, version: int) -> dict[Any, Tensor]:
        """Return this rank's shards of a published version, or raise `UserError` if it is not stored."""
        if version not in self._kept:
            raise UserError(f"trainer: version {version} is not held, but {self._newest()}")
        return self._kept[version]

    def _newest(self) -> int:
        if not self._kept:
            raise UserError("trainer: no weights are held yet; publish with mode direct first")
        return list(self._kept)[-1]
