"""A channel between a rank of the core (permanent) trainer and one of a temporary trainer replica.

A link is outside both sides' process groups, so its failure leaves them intact. This requires torch's NCCL
dumps to be off (`rank_environment`).

Messages are JSON and raw tensors. Host tensors use gloo, from any single thread. GPU tensors use NCCL, from
the training thread only, so that NCCL sees one order of operations.
"""

import json
import os
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import torch
from torch import Tensor

from executor.system.error_text import first_line
from executor.trainer.common.transfer import rendezvous_store

_DISTRIBUTED: Any = torch.distributed
_SIZE, _JSON, _TENSOR = range(3)
"""Message tags. One kind must never be read as another, because gloo kills the process on a buffer overflow."""
_MAX_JSON_BYTES: Final = 2**28
CHUNK: Final = 2**24
"""The maximum number of tensor elements per message, which bounds the gradient receive buffer."""
FOREVER_S: Final = 365 * 86400.0


class LinkError(Exception):
    """An error raised if the peer disconnects, times out or sends an unexpected message."""


@dataclass(frozen=True, slots=True)
class Address:
    """The main trainer's rendezvous address, and the unique id (`member`) of the temporary replica that connects."""

    host: str
    port: int
    member: int


class Link:
    """A connection between a permanent trainer rank and the temporary rank with the same model shard.

    Every operation has a deadline, and the first failure closes the link.

    Args:
        position: The rank's index within its temporary trainer replica.
        timeout_s: The connection timeout, and the default for each message.
    """

    def __init__(self, address: Address, position: int, *, is_core: bool, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._rank, self._peer = (0, 1) if is_core else (1, 0)
        self._gloo: Any = None
        self._nccl: Any = None
        with self._closing_on_error():
            store = rendezvous_store(address.host, address.port, -1, timeout_s, listen=False)
            self._store = _DISTRIBUTED.PrefixStore(f"hybrid/{address.member}/{position}", store)
            self._gloo = _DISTRIBUTED.ProcessGroupGloo(
                _DISTRIBUTED.PrefixStore("gloo", self._store), self._rank, 2, timedelta(seconds=timeout_s)
            )

    def close(self) -> None:
        """Close the link, making the peer's next operation fail."""
        nccl, self._gloo, self._nccl = self._nccl, None, None
        if nccl is not None:
            nccl.abort()

    def send(self, message: dict[str, Any]) -> None:
        """Send a JSON message, blocking until the peer receives it."""
        data = json.dumps(message).encode()
        self._transfer(torch.tensor([len(data)], device="cpu"), _SIZE, sends=True)
        self._transfer(torch.frombuffer(bytearray(data), dtype=torch.uint8), _JSON, sends=True)

    def receive(self, timeout_s: float | None = None) -> dict[str, Any]:
        """Receive the next JSON message, waiting up to `timeout_s` for it to start."""
        size = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._transfer(size, _SIZE, sends=False, timeout_s=timeout_s)
        with self._closing_on_error():
            if not 0 < int(size) <= _MAX_JSON_BYTES:
                raise ValueError(f"a message of {int(size)} bytes")
            return dict(json.loads(self._receive_bytes(int(size), _JSON)))

    def send_bytes(self, data: bytes) -> None:
        """Send raw bytes, whose length the peer must already know."""
        self._transfer(torch.frombuffer(bytearray(data), dtype=torch.uint8), _TENSOR, sends=True)

    def receive_bytes(self, size: int) -> bytes:
        """Receive `size` bytes sent with `send_bytes`."""
        return self._receive_bytes(size, _TENSOR)

    def _receive_bytes(self, size: int, tag: int) -> bytes:
        data = bytearray(size)
        self._transfer(torch.frombuffer(data, dtype=torch.uint8), tag, sends=False)
        return bytes(data)

    def send_tensors(self, tensors: Iterable[Tensor]) -> None:
        """Send tensors to the peer, whose buffers must match in size and device type."""
        for chunk in chunks(tensors):
            self._transfer(chunk, _TENSOR, sends=True)

    def receive_into(self, tensors: Iterable[Tensor]) -> None:
        """Overwrite `tensors` with the data that the peer sends with `send_tensors`."""
        for chunk in chunks(tensors):
            self._transfer(chunk, _TENSOR, sends=False)

    def receive_like(self, tensors: Iterable[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each chunk of `tensors` paired with the peer's matching chunk, once fully received."""
        for chunk in chunks(tensors):
            arrived = torch.empty_like(chunk)
            self._transfer(arrived, _TENSOR, sends=False)
            yield chunk, arrived

    def send_snapshot(self, version: int, tensors: Sequence[Tensor]) -> None:
        """Send host tensors, preceded by their version and description and followed by a checksum."""
        self.send({"version": version, "tensors": _describe_tensors(tensors)})
        checksum = 0
        for chunk in chunks(tensors):
            checksum = zlib.crc32(chunk.view(torch.uint8).numpy().data, checksum)
            self._transfer(chunk, _TENSOR, sends=True)
        self.send({"checksum": checksum})

    def receive_snapshot(self, tensors: Sequence[Tensor]) -> int:
        """Receive a weight snapshot into `tensors`, on any device, and return its version.

        After a LinkError, their contents are undefined.
        """
        head = self.receive()
        if head.get("tensors") != _describe_tensors(tensors):
            raise self.reject("the snapshot is of another model or layout")
        checksum = 0
        try:
            for chunk in chunks(tensors):
                host = torch.empty_like(chunk, device="cpu")
                self._transfer(host, _TENSOR, sends=False)
                checksum = zlib.crc32(host.view(torch.uint8).numpy().data, checksum)
                chunk.copy_(host)
            tail = self.receive()
        except LinkError as error:
            raise LinkError(f"the snapshot was cut short ({error})") from None
        if tail.get("checksum") != checksum:
            raise self.reject("the snapshot does not match its checksum")
        return int(head["version"])

    def reject(self, why: str) -> LinkError:
        """Close the link, and return a `LinkError` for the caller to raise."""
        self.close()
        return LinkError(why)

    def _transfer(self, tensor: Tensor, tag: int, *, sends: bool, timeout_s: float | None = None) -> None:
        gloo, timeout_s = self._gloo, timeout_s or self.timeout_s
        if gloo is None:
            raise LinkError("the link is closed")
        with self._closing_on_error():
            if tensor.is_cuda:
                self._transfer_on_gpu(tensor, self._rank if sends else self._peer, timeout_s)
            else:
                work = (gloo.send if sends else gloo.recv)([tensor], self._peer, tag)
                work.wait(timedelta(seconds=timeout_s))

    def _transfer_on_gpu(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Transfer a GPU tensor over NCCL, polling for completion.

        `wait` would block the training stream on a kernel that may never finish.
        """
        deadline_s = time.monotonic() + timeout_s
        if self._nccl is None:
            self._nccl = _nccl_group(_DISTRIBUTED.PrefixStore("nccl", self._store), self._rank, timeout_s)
        options = _DISTRIBUTED.BroadcastOptions()
        options.rootRank, options.asyncOp = source, True
        work = self._nccl.broadcast([tensor], options)
        while not work.is_completed():
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"no answer for {timeout_s:g} s")
            time.sleep(1e-4)
        work.wait()
        if int(self._nccl.get_error()):  # Failed work also counts as completed.
            raise RuntimeError("NCCL lost the connection")

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except (RuntimeError, OSError, ValueError) as error:
            why = first_line(error).rpartition("] ")[2].partition(". This is typically")[0]
            raise self.reject(why) from None


def chunks(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Split tensors into flat views of at most `CHUNK` elements, each sent as one message."""
    for tensor in tensors:
        yield from tensor.detach().view(-1).split(CHUNK)


def _describe_tensors(tensors: Iterable[Tensor]) -> list[list[Any]]:
    return [[str(tensor.dtype), *tensor.shape] for tensor in tensors]


def _nccl_group(store: Any, rank: int, timeout_s: float) -> Any:
    """Create an abortable two-rank NCCL group, with non-blocking calls and a non-fatal watchdog."""
    options = _DISTRIBUTED.ProcessGroupNCCL.Options()
    options.config.blocking = 0
    options._timeout = timedelta(seconds=FOREVER_S)
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(max(1, round(timeout_s))))
    # The constructor reads this variable, so other groups keep their setting.
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    before, os.environ[name] = os.environ.get(name), "0"
    try:
        return _DISTRIBUTED.ProcessGroupNCCL(store, rank, 2, options)
    finally:
        del os.environ[name]
        os.environ.update({} if before is None else {name: before})
