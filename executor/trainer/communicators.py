"""Broadcast groups that another thread can abort, used by the trainer and vLLM's workers.

A collective with a dead member hangs forever on NCCL, and may hang on gloo. To abort, the trainer sets
`ABORT_KEY` in the group's rendezvous store, and every member destroys its communicator.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, Final

import torch
from torch import Tensor

ABORT_KEY: Final = "libra/abort"
_ABORTED: Final = "the transfer was aborted"
_MIN_CHUNK_BYTES: Final = 2**18
_MAX_CHUNKS: Final = 64
_DISTRIBUTED: Any = torch.distributed


class Abortable:
    """A wrapper that lets any thread safely destroy a communicator like vLLM's `PyNcclCommunicator`."""

    def __init__(self, communicator: Any) -> None:
        if getattr(communicator, "disabled", False):  # Its broadcasts would silently do nothing.
            raise RuntimeError("vLLM has disabled its NCCL communicator; see VLLM_DISABLE_PYNCCL and the log")
        self._communicator = communicator
        self._in_call, self._destroyed = threading.Lock(), threading.Lock()

    def check(self) -> None:
        """Raise RuntimeError if the communicator has been destroyed."""
        if self._destroyed.locked():
            raise RuntimeError(_ABORTED)

    def broadcast(self, tensor: Tensor, src: int, **settings: Any) -> None:
        """Take part in a broadcast, raising RuntimeError if aborted. NCCL only enqueues the operation."""
        with self._in_call:
            self.check()
            self._communicator.broadcast(tensor, src=src, **settings)

    def destroy(self) -> None:
        """Abort any operation in flight and free the communicator. Later calls do nothing."""
        if self._destroyed.acquire(blocking=False):
            # NCCL frees the communicator, so wait for any call that is about to use it. A call that hangs is
            # already past that point.
            if self._in_call.acquire(timeout=1.0):
                self._in_call.release()
            self._communicator.destroy()


class GlooCommunicator:
    """A gloo process group with the interface that `Abortable` needs."""

    def __init__(self, group: Any) -> None:
        self._groups = [group]
        self._destroyed = False

    def broadcast(self, tensor: Tensor, src: int) -> None:
        """Broadcast a tensor, blocking until this rank is done. Raise RuntimeError if aborted."""
        if self._groups[0].size() > 2:
            self._chain_broadcast(tensor.view(-1).view(torch.uint8), src)
            return
        options = _DISTRIBUTED.BroadcastOptions()
        options.rootRank, options.rootTensor = src, 0
        self._wait(self._groups[0].broadcast([tensor], options))

    def _chain_broadcast(self, data: Tensor, src: int) -> None:
        """Broadcast by relaying chunks along a chain of ranks, like NCCL, so each link carries them once.

        Gloo's own broadcast is a tree, whose root sends the data once per level. Each hop is an all-to-all,
        because gloo's sends and receives cannot be polled.
        """
        rank, size = self._groups[0].rank(), self._groups[0].size()
        position, nothing = (rank - src) % size, data[:0]
        chunks = dict(enumerate(data.split(max(_MIN_CHUNK_BYTES, -(-len(data) // _MAX_CHUNKS)))))
        for step in range(len(chunks) + size - 2):
            sent = chunks.get(step - position, nothing) if position < size - 1 else nothing
            received = chunks.get(step - position + 1, nothing) if position else nothing
            to_each, from_each = [0] * size, [0] * size
            to_each[(rank + 1) % size], from_each[rank - 1] = len(sent), len(received)
            if self._destroyed:
                raise RuntimeError(_ABORTED)
            options = _DISTRIBUTED.distributed_c10d.AllToAllOptions()
            self._wait(self._groups[0].alltoall_base(received, sent, from_each, to_each, options))

    def _wait(self, work: Any) -> None:
        while not work.is_completed():
            if self._destroyed:
                raise RuntimeError(_ABORTED)
            time.sleep(2e-4)
        work.wait()

    def destroy(self) -> None:
        """Close the connections in the background, because gloo first waits for the operation in flight."""
        self._destroyed = True
        threading.Thread(target=self._groups.clear, daemon=True, name="close-gloo").start()


def join_unless[T](is_aborted: Callable[[], bool], join: Callable[[], T]) -> T:
    """Call `join` and return its result, or raise RuntimeError as soon as `is_aborted` returns true.

    A rendezvous cannot be interrupted, so `join` runs in a thread that is abandoned on abort.
    """
    joined: Future[T] = Future()

    def run() -> None:
        try:
            joined.set_result(join())
        except Exception as error:
            joined.set_exception(error)

    threading.Thread(target=run, daemon=True, name="join-group").start()
    while not wait([joined], timeout=0.05).done:
        if is_aborted():
            raise RuntimeError(_ABORTED)
    return joined.result()
