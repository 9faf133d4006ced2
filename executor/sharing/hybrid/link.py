"""A side group of two ranks: one of the core trainer, and the joiner's rank that holds the same shard.

It is no part of either side's process groups, so its failure leaves those intact, provided that torch's NCCL
dumps are off (`rank_environment`). Messages are JSON and raw tensors.
Every operation has a deadline, and the first failure closes the link. Host tensors go over gloo, from any one thread.
GPU tensors go over NCCL, from the training thread only, so that NCCL sees one order of operations.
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

from executor.trainer._common.transfer import rendezvous_store

_DISTRIBUTED: Any = torch.distributed
_SIZE, _JSON, _TENSOR = range(3)
"""Tags. gloo ends the process if a message overflows its buffer, so one kind must never be read as another."""
_MAX_JSON_BYTES: Final = 2**28
CHUNK: Final = 2**24
"""Elements in one message, and so in the buffer through which gradients arrive."""
FOREVER_S: Final = 365 * 86400.0


class LinkError(Exception):
    """The other side is gone, late, or has sent what does not belong here."""


@dataclass(frozen=True, slots=True)
class Address:
    """Where the two sides meet: the core's rendezvous. member: the joiner's number, which is never used again."""

    host: str
    port: int
    member: int


class Link:
    """position: the rank within the joiner. timeout_s: for connecting, and the default for each message."""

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
        """The other side's next operation fails."""
        nccl, self._gloo, self._nccl = self._nccl, None, None
        if nccl is not None:
            nccl.abort()

    def send(self, message: dict[str, Any]) -> None:
        """Returns when the other side has taken it."""
        data = json.dumps(message).encode()
        self._move(torch.tensor([len(data)], device="cpu"), _SIZE, sends=True)
        self._move(torch.frombuffer(bytearray(data), dtype=torch.uint8), _JSON, sends=True)

    def receive(self, timeout_s: float | None = None) -> dict[str, Any]:
        """The next message. timeout_s: until it begins."""
        size = torch.zeros(1, dtype=torch.int64, device="cpu")
        self._move(size, _SIZE, sends=False, timeout_s=timeout_s)
        with self._closing_on_error():
            if not 0 < int(size) <= _MAX_JSON_BYTES:
                raise ValueError(f"a message of {int(size)} bytes")
            return dict(json.loads(self._receive_bytes(int(size), _JSON)))

    def send_bytes(self, data: bytes) -> None:
        """The other side must know the length."""
        self._move(torch.frombuffer(bytearray(data), dtype=torch.uint8), _TENSOR, sends=True)

    def receive_bytes(self, size: int) -> bytes:
        """What `send_bytes` sent."""
        return self._receive_bytes(size, _TENSOR)

    def _receive_bytes(self, size: int, tag: int) -> bytes:
        data = bytearray(size)
        self._move(torch.frombuffer(data, dtype=torch.uint8), tag, sends=False)
        return bytes(data)

    def send_tensors(self, tensors: Iterable[Tensor]) -> None:
        """The other side must have tensors of the same sizes, on the same kind of device."""
        for chunk in chunks(tensors):
            self._move(chunk, _TENSOR, sends=True)

    def receive_into(self, tensors: Iterable[Tensor]) -> None:
        """Overwrite them with what `send_tensors` sent."""
        for chunk in chunks(tensors):
            self._move(chunk, _TENSOR, sends=False)

    def receive_like(self, tensors: Iterable[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
        """Each chunk of `tensors` with the other side's, which is only handed out once it has arrived whole."""
        for chunk in chunks(tensors):
            arrived = torch.empty_like(chunk)
            self._move(arrived, _TENSOR, sends=False)
            yield chunk, arrived

    def send_snapshot(self, version: int, tensors: Sequence[Tensor]) -> None:
        """Host tensors between a description and a checksum."""
        self.send({"version": version, "tensors": _described(tensors)})
        checksum = 0
        for chunk in chunks(tensors):
            checksum = zlib.crc32(chunk.view(torch.uint8).numpy().data, checksum)
            self._move(chunk, _TENSOR, sends=True)
        self.send({"checksum": checksum})

    def receive_snapshot(self, tensors: Sequence[Tensor]) -> int:
        """Fill tensors on any device, and return the version. After a LinkError their content is arbitrary."""
        head = self.receive()
        if head.get("tensors") != _described(tensors):
            raise self.reject("the snapshot is of another model or layout")
        checksum = 0
        try:
            for chunk in chunks(tensors):
                host = torch.empty_like(chunk, device="cpu")
                self._move(host, _TENSOR, sends=False)
                checksum = zlib.crc32(host.view(torch.uint8).numpy().data, checksum)
                chunk.copy_(host)
            tail = self.receive()
        except LinkError as error:
            raise LinkError(f"the snapshot was cut short ({error})") from None
        if tail.get("checksum") != checksum:
            raise self.reject("the snapshot does not match its checksum")
        return int(head["version"])

    def reject(self, why: str) -> LinkError:
        """Close the link; the error to raise."""
        self.close()
        return LinkError(why)

    def _move(self, tensor: Tensor, tag: int, *, sends: bool, timeout_s: float | None = None) -> None:
        gloo, timeout_s = self._gloo, timeout_s or self.timeout_s
        if gloo is None:
            raise LinkError("the link is closed")
        with self._closing_on_error():
            if tensor.is_cuda:
                self._move_on_gpu(tensor, self._rank if sends else self._peer, timeout_s)
            else:
                work = (gloo.send if sends else gloo.recv)([tensor], self._peer, tag)
                work.wait(timedelta(seconds=timeout_s))

    def _move_on_gpu(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Polls, because `wait` would make the training stream wait for a kernel that may never end."""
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
        if int(self._nccl.get_error()):  # an error completes the work too
            raise RuntimeError("NCCL lost the connection")

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except (RuntimeError, OSError, ValueError) as error:
            said = (str(error).strip().splitlines() or [type(error).__name__])[0]
            raise self.reject(said.rpartition("] ")[2].partition(". This is typically")[0]) from None


def chunks(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Flat views that cover the tensors."""
    for tensor in tensors:
        yield from tensor.detach().view(-1).split(CHUNK)


def _described(tensors: Iterable[Tensor]) -> list[list[Any]]:
    return [[str(tensor.dtype), *tensor.shape] for tensor in tensors]


def _nccl_group(store: Any, rank: int, timeout_s: float) -> Any:
    """Its calls do not block and its watchdog leaves the process alive, so that it can be aborted."""
    options = _DISTRIBUTED.ProcessGroupNCCL.Options()
    options.config.blocking = 0
    options._timeout = timedelta(seconds=FOREVER_S)
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(max(1, round(timeout_s))))
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"  # read by the constructor, so other groups keep their setting
    before, os.environ[name] = os.environ.get(name), "0"
    try:
        return _DISTRIBUTED.ProcessGroupNCCL(store, rank, 2, options)
    finally:
        del os.environ[name]
        os.environ.update({} if before is None else {name: before})
