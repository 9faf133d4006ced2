"""The trainer side of in-memory weight snapshots for colocated engines.

A snapshot uses Hugging Face names and shapes, so an engine of any TP size can extract its shard. It exists
only between a train step and the engine's wake-up, when neither optimizer state nor KV cache is on the GPU.
Runs use bucketed transfer (`_bucket_sender`) instead; this module remains for backward compatibility.
"""

from contextlib import ExitStack
from typing import Any, Final

import torch
from torch import Tensor

from executor.sharing.colocation.buffers import Entry, allocated
from executor.trainer._common.backend import Place, Stream
from executor.trainer._common.exchange import all_gather_json
from libra.cost.hardware import GIB

_ALIGNMENT: Final = 256


class Snapshot:
    """A full copy of the model on a trainer rank's device, shared with the colocated engine.

    All ranks must construct it and call `share` collectively.
    """

    def __init__(self, stream: Stream, place: Place) -> None:
        self._stream, self._place = stream, place
        self._device = stream.shards[0].weight.device
        self._held = ExitStack()
        self._entries: dict[str, Entry] = {}
        self._num_bytes = 0
        for name, tensor in stream.described.items():
            dtype = str(tensor.dtype).removeprefix("torch.")
            self._entries[name] = Entry(name, dtype, tuple(tensor.shape), self._num_bytes)
            self._num_bytes += -(-tensor.nbytes // _ALIGNMENT) * _ALIGNMENT
        self._largest_bytes = max(tensor.nbytes for tensor in stream.described.values())

    def share(self, engine_bytes: int) -> dict[str, Any]:
        """Copy the current weights into a shared buffer on every rank.

        Args:
            engine_bytes: The size of an engine's weights on one GPU, which must fit beside the snapshot.

        Returns:
            The tensor `entries` and per-rank `handles`, or `error` if any rank cannot allocate its buffer.
        """
        self.release()
        buffer = None
        try:
            self._check_free_memory(engine_bytes)
            buffer, handle = self._held.enter_context(allocated(self._num_bytes, self._device))
        except OSError as error:
            handle = {"error": f"trainer rank {self._place.rank}: {error}"}
        if failures := [each for each in self._from_all_ranks(handle) if "error" in each]:
            self.release()
            return failures[0]
        assert buffer is not None
        self._fill(buffer)
        # Gathering the handles again tells rank 0 that every buffer is complete.
        return {"entries": list(self._entries.values()), "handles": self._from_all_ranks(handle)}

    def release(self) -> None:
        """Free this rank's buffer, if it has one."""
        self._held.close()

    def _check_free_memory(self, engine_bytes: int) -> None:
        if self._device.type == "cuda":
            # Gathering a tensor, and loading it, each take up to two temporary copies of it.
            needed = self._num_bytes + engine_bytes + 2 * self._largest_bytes
            free = torch.cuda.mem_get_info(self._device)[0]
            if needed > free:
                raise OSError(f"it takes {needed / GIB:.1f} GiB of GPU memory, and {free / GIB:.1f} are free")

    @torch.no_grad()
    def _fill(self, buffer: Tensor) -> None:
        for name, tensor in self._stream.read():
            self._entries[name].view(buffer).copy_(tensor)
        if self._device.type == "cuda":
            torch.cuda.synchronize()
            torch.cuda.empty_cache()

    def _from_all_ranks(self, own: Any) -> list[Any]:
        return all_gather_json(own, self._place.control)
