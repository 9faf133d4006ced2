"""Direct weight sync, in which trainer rank 0 broadcasts to the rollout engines' workers.

Each broadcast group spans one or more engines and is keyed by one engine's replica ID. Its setup matches
vLLM's `stateless_init_torch_distributed_process_group` (gloo) or the NCCL counterpart, and listens only on
the given address. A timeout aborts the transfer and discards its group.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from itertools import chain
from typing import Any, Protocol

import torch
from torch import Tensor

from executor.trainer.buckets import buckets
from executor.trainer.byte_stream import pack
from executor.trainer.communicators import ABORT_KEY, Abortable, GlooCommunicator, join_unless
from libra.core.errors import UserError

_DISTRIBUTED: Any = torch.distributed
"""An untyped alias of `torch.distributed`, whose stubs omit most of the names used here."""


class Channel(Protocol):
    """A broadcast group consisting of the trainer (rank 0) and rollout engine workers."""

    def send(self, tensor: Tensor) -> None:
        """Broadcast a tensor from rank 0, raising `RuntimeError` on timeout."""
        ...

    def abort(self) -> None:
        """Abort any in-flight broadcast and free the group. This is thread-safe and idempotent."""
        ...


@dataclass(frozen=True, slots=True)
class _Link:
    channel: Channel
    lock: threading.Lock
    timeout_s: float
    bucket_bytes: int
    splits: bool
    host: str
    port: int


def describe(weights: Mapping[str, Tensor]) -> list[tuple[str, str, list[int]]]:
    """Return each tensor's name, dtype (such as `float32`) and shape, in send order."""
    return [(n, str(t.dtype).removeprefix("torch."), list(t.shape)) for n, t in weights.items()]


class DirectTransfer:
    """A thread-safe sender of weights from trainer rank 0 to rollout engines."""

    def __init__(self) -> None:
        self._channels: dict[int, _Link] = {}
        self._joining: dict[int, threading.Event] = {}  # By port. Setting an event aborts the rendezvous.
        self._closed: list[Channel] = []  # Channels that were aborted while idle and are not yet freed.

    def init(
        self,
        replica_id: int,
        host: str,
        port: int,
        world_size: int,
        backend: str,
        timeout_s: float,
        bucket_bytes: int = 0,
        splits: bool = False,
    ) -> None:
        """Open the group for broadcasting weights to a replica, and wait for its workers to join.

        Any earlier group of the replica is closed.

        Args:
            timeout_s: The limit for joining, and for each later transfer. Exceeding it raises `UserError`.
            bucket_bytes: The size of the buckets that batch tensors into one broadcast, or 0 for no batching.
            splits: Whether tensors may span buckets. See `executor.engines.weights.Packing`.
        """
        make = {"gloo": GlooChannel, "nccl": NcclChannel}.get(backend)
        if make is None:
            raise UserError(f"trainer: no weight transfer over {backend!r}; use gloo or nccl")
        if replica_id in self._channels:
            self.abort(self._channels[replica_id].port)
        self.free_closed()
        aborted = self._joining[port] = threading.Event()
        deadline_s, store = time.monotonic() + timeout_s, None
        try:
            store = rendezvous_store(host, port, world_size, timeout_s)
            channel = join_unless(
                lambda: aborted.is_set() or time.monotonic() > deadline_s,
                lambda: make(host, port, world_size, timeout_s, store),
            )
            link = _Link(channel, threading.Lock(), timeout_s, bucket_bytes, splits, host, port)
            self._channels[replica_id] = link
        except (OSError, RuntimeError) as error:
            if store is not None:
                _announce_abort(host, port)
            why = f"it took more than {timeout_s:g} s" if time.monotonic() > deadline_s else error
            raise UserError(f"trainer: replica {replica_id} did not join on {host}:{port} ({why})") from error
        finally:
            self._joining.pop(port, None)

    def abort(self, port: int) -> None:
        """Abort the rendezvous or transfer of the group on `port`, if any, and notify its workers."""
        if joining := self._joining.get(port):
            joining.set()
        for replica_id, link in list(self._channels.items()):
            if link.port == port and self._channels.pop(replica_id, None):
                _announce_abort(link.host, port)
                if link.lock.locked():
                    link.channel.abort()
                else:
                    self._closed.append(link.channel)

    def free_closed(self) -> None:
        """Free the aborted broadcast groups.

        Call this between train steps: it waits for the GPU, which can deadlock a step.
        """
        while self._closed:
            self._closed.pop().abort()

    def send(self, replica_id: int, version: int, tensors: Iterable[Tensor]) -> int:
        """Broadcast `tensors` to a replica's group and return the bytes sent, or raise `UserError`."""
        link = self._channels.get(replica_id)
        if link is None:
            raise UserError(f"trainer: replica {replica_id} has no transfer group; call init_direct first")
        deadline_s, sent = time.monotonic() + link.timeout_s, 0
        with link.lock:
            for packed in _broadcast_payloads(tensors, link.bucket_bytes, link.splits):
                try:
                    if self._channels.get(replica_id) is not link:
                        raise RuntimeError("the transfer was aborted")
                    if time.monotonic() > deadline_s:
                        raise RuntimeError(f"it took more than {link.timeout_s:g} s")
                    link.channel.send(packed)
                except RuntimeError as error:
                    self.abort(link.port)  # A partial transfer cannot be resumed.
                    raise UserError(
                        f"trainer: sending version {version} to replica {replica_id} failed ({error})"
                    ) from error
                sent += packed.nbytes
        return sent


def _broadcast_payloads(tensors: Iterable[Tensor], bucket_bytes: int, splits: bool) -> Iterator[Tensor]:
    """Yield the payload of each broadcast: a single tensor or a packed bucket."""
    rest = iter(tensors)
    if not bucket_bytes:
        yield from (tensor.contiguous() for tensor in rest)
    elif not splits:
        for bucket in buckets(rest, lambda tensor: tensor.nbytes, bucket_bytes):
            parts = [tensor.reshape(-1).view(torch.uint8) for tensor in bucket]
            yield torch.cat(parts) if len(parts) > 1 else parts[0]
    elif (first := next(rest, None)) is not None:
        buffer, rest = first.new_empty(bucket_bytes, dtype=torch.uint8), chain(iter([first]), rest)
        del first
        yield from pack(rest, buffer)


def _announce_abort(host: str, port: int) -> None:
    """Set the abort flag in the rendezvous store to notify the engine workers.

    This needs a new connection, because the group's connection is locked while a thread waits on it.
    """
    with contextlib.suppress(RuntimeError):  # A closed store also signals the abort to the workers.
        _DISTRIBUTED.TCPStore(host, port, timeout=timedelta(seconds=5)).set(ABORT_KEY, "")


class GlooChannel:
    """A weight broadcast group that uses gloo on the CPU."""

    def __init__(self, host: str, port: int, world_size: int, timeout_s: float, store: Any) -> None:
        self._store = store
        prefix = _DISTRIBUTED.PrefixStore(f"tcp://{host}:{port}", self._store)  # The prefix matches vLLM's.
        backend = _DISTRIBUTED.ProcessGroupGloo(prefix, 0, world_size, timedelta(seconds=timeout_s))
        backend._set_sequence_number_for_group()
        self._communicator = Abortable(GlooCommunicator(backend))

    def send(self, tensor: Tensor) -> None:
        """Broadcast a tensor from rank 0 over the CPU."""
        self._communicator.broadcast(tensor.cpu(), 0)

    def abort(self) -> None:
        """Close the group's connections, which also unblocks the waiting engine."""
        self._communicator.destroy()
        self._store = None


class NcclChannel:
    """A weight broadcast group that uses vLLM's NCCL communicator, so the trainer needs vLLM installed."""

    def __init__(self, host: str, port: int, world_size: int, timeout_s: float, store: Any) -> None:
        from vllm.distributed.device_communicators.pynccl import PyNcclCommunicator
        from vllm.distributed.utils import StatelessProcessGroup

        self._store = store
        group = StatelessProcessGroup(rank=0, world_size=world_size, store=self._store)
        self._device = torch.device("cuda", torch.cuda.current_device())
        self._communicator = Abortable(PyNcclCommunicator(group, device=self._device))
        # Use a separate stream, so that a stuck broadcast cannot block training.
        self._stream = torch.cuda.Stream(self._device)
        self._timeout_s = timeout_s

    def send(self, tensor: Tensor) -> None:
        """Broadcast a tensor from rank 0 and wait for completion."""
        on_gpu, deadline_s = tensor.to(self._device), time.monotonic() + self._timeout_s
        self._stream.wait_stream(torch.cuda.current_stream())
        self._communicator.broadcast(on_gpu, 0, stream=self._stream)
        while not self._stream.query():
            self._communicator.check()
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"no answer for {self._timeout_s:g} s")
            time.sleep(1e-4)
        self._communicator.check()  # An aborted broadcast looks like a successful one.

    def abort(self) -> None:
        """Abort the NCCL communicator through vLLM's `destroy`, which calls ncclCommAbort."""
        self._communicator.destroy()


def rendezvous_store(host: str, port: int, world_size: int, timeout_s: float, *, listen: bool = True) -> Any:
    """Create a `TCPStore` for rendezvous, as the server if `listen` and otherwise as a client.

    The server binds only to `host`, whereas torch would bind to all addresses. A port in use raises
    `OSError`.
    """
    server: dict[str, Any] = {}
    if listen:
        listener = socket.create_server((host, port), backlog=64)
        server = {"multi_tenant": True, "master_listen_fd": listener.detach()}
    timeout = timedelta(seconds=timeout_s)
    return _DISTRIBUTED.TCPStore(
        host, port, world_size, is_master=listen, timeout=timeout, wait_for_workers=False, **server
    )
