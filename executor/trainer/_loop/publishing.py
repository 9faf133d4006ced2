"""Direct weight sync as all ranks take part in it: they gather on their devices, and rank 0 sends to the engines.

It runs between steps in the thread that trains, so NCCL sees one order of operations. The two newest published
versions are also kept on the hosts, each shard once, for an engine that asks after training has moved on.
"""

from collections import deque
from typing import Any

from torch import Tensor

from executor.sharing.colocation._bucket_sender import BucketSender
from executor.sharing.colocation.offload import host_tensor
from executor.trainer._common.backend import Stream
from executor.trainer._common.transfer import DirectTransfer, Snapshot
from libra.core.errors import UserError


class Publisher:
    """transfer: used on rank 0 only. control: the ranks' CPU group, for the `handover` to colocated engines."""

    def __init__(self, stream: Stream, transfer: DirectTransfer, rank: int, control: Any = None) -> None:
        self.handover = BucketSender(stream, rank, control)
        self._stream, self._transfer, self._rank = stream, transfer, rank
        self._kept: dict[int, dict[Any, Tensor]] = {}  # by version, oldest first

    def publish(self, version: int) -> None:
        """Keep the current weights as `version`."""
        self._transfer.free_closed()
        if version not in self._kept:
            copies = self._kept.pop(next(iter(self._kept))) if len(self._kept) == 2 else {}
            for shard, weight in self._stream.held():
                if shard not in copies:
                    copies[shard] = host_tensor(weight.numel(), weight.dtype).view(weight.shape)
                copies[shard].copy_(weight)
            self._kept[version] = copies

    def info(self) -> dict[str, Any]:
        """The newest version, and what `push` sends."""
        return {"version": self._newest(), "weights": Snapshot(0, self._stream.described).info()}

    def push(self, replica_id: int, version: int, current_version: int) -> dict[str, Any]:
        """Send `version` to one group. Raises UserError on rank 0 where that fails, and training can go on."""
        kept = self.kept(version)
        weights = self._stream.read(None if version == current_version else kept)
        try:
            tensors = (tensor for _, tensor in weights)
            return {"bytes": self._transfer.send(replica_id, version, tensors) if self._rank == 0 else 0}
        finally:
            deque(weights, maxlen=0)  # all ranks gather to the end

    def kept(self, version: int) -> dict[Any, Tensor]:
        """This rank's copies of a published version. Raises UserError."""
        if version not in self._kept:
            raise UserError(f"trainer: version {version} is not held, but {self._newest()}")
        return self._kept[version]

    def _newest(self) -> int:
        if not self._kept:
            raise UserError("trainer: no weights are held yet; publish with mode direct first")
        return list(self._kept)[-1]
