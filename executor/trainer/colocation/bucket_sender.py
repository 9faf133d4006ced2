"""The trainer side of colocated weight sync.

Weights pass through one shared buffer, a bucket at a time. A Unix socket carries one byte when the buffer is
full, and one back when it has been read. It also lets either side detect the other's death immediately.
"""

import hmac
import secrets
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from executor.trainer.byte_stream import PIECES_PER_BUCKET, aligned, pack
from executor.trainer.colocation.buffers import allocated
from executor.trainer.common.exchange import all_gather_json
from executor.trainer.common.transfer import Snapshot


class BucketSender:
    """Streams a trainer rank's `WeightStream` to the engine worker on the same device.

    All ranks must call `open` and then `send` collectively.
    """

    def __init__(self, stream: Any, rank: int, control: Any) -> None:
        self._stream, self._rank, self._control = stream, rank, control
        self._held, self._piece_bytes = ExitStack(), 0
        self._offer: tuple[Tensor, socket.socket, str] | None = None

    def open(self, ranks: Sequence[int], bucket_bytes: int) -> dict[str, Any]:
        """Allocate a shared transfer buffer on each of `ranks`.

        Returns:
            The tensor descriptions (`weights`), and each rank's buffer handle or error (`handles`).
        """
        self._close()
        self._piece_bytes = bucket_bytes // PIECES_PER_BUCKET
        handle: dict[str, Any] = {}
        if self._rank in ranks:
            try:
                handle = self._listen(bucket_bytes)
            except OSError as error:
                handle = {"error": f"trainer rank {self._rank}: {error}"}
        weights = Snapshot(0, self._stream.described).info() if self._rank == 0 else []
        return {"weights": weights, "handles": all_gather_json(handle, self._control)}

    def _listen(self, bucket_bytes: int) -> dict[str, Any]:
        model_bytes = sum(aligned(tensor.nbytes) for tensor in self._stream.described.values())
        device = self._stream.shards[0].weight.device
        buffer, handle = self._held.enter_context(allocated(min(aligned(bucket_bytes), model_bytes), device))
        name, token = f"libra-handover-{secrets.token_hex(8)}", secrets.token_hex(16)
        listener = self._held.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(f"\0{name}")
        listener.listen()
        listener.setblocking(False)
        self._offer = buffer, listener, token
        return handle | {"socket": name, "token": token}

    def send(self, ranks: Sequence[int], timeout_s: float) -> dict[str, Any]:
        """Stream the weights to the engine workers connected to `ranks`, then free all buffers.

        Args:
            timeout_s: The time allowed for a worker to read one bucket.

        Returns:
            Each rank's error, or "", under `errors`.
        """
        error = ""
        tensors = self._stream.pieces(self._piece_bytes) if ranks else iter(())
        try:
            if self._rank in ranks:
                self._send_buckets(tensors, timeout_s)
        except OSError as raised:
            error = f"trainer rank {self._rank}: the engine stopped reading ({raised})"
        finally:
            self._close()
        deque(tensors, maxlen=0)  # Drain the iterator, since the other ranks need this one in every gather.
        return {"errors": all_gather_json(error, self._control)}

    def _send_buckets(self, tensors: Iterator[Tensor], timeout_s: float) -> None:
        assert self._offer is not None
        buffer, listener, token = self._offer
        with _accept(listener, token) as worker:
            worker.settimeout(timeout_s)
            for _ in pack(tensors, buffer):
                if buffer.is_cuda:
                    torch.cuda.synchronize(buffer.device)
                worker.sendall(b"f")
                if not worker.recv(1):
                    raise ConnectionError("it closed the connection")

    def _close(self) -> None:
        self._offer = None
        self._held.close()


def _accept(listener: socket.socket, token: str) -> socket.socket:
    """Return the pending connection that has sent `token`, or raise OSError.

    The token is needed because any local user can connect.
    """
    while True:
        connection = listener.accept()[0]
        try:
            if hmac.compare_digest(connection.recv(len(token), socket.MSG_DONTWAIT), token.encode()):
                return connection
        except OSError:
            pass
        connection.close()
