"""Rank 0's broadcast groups, for weights that go to engines directly.

A group has the workers of one or more engines, and is named after one of their replicas. It is joined as vLLM's
`stateless_init_torch_distributed_process_group` (gloo) or its NCCL counterpart expects. A transfer that misses its
deadline is aborted, and its group is given up. The rendezvous listens only on the address it was given.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from itertools import chain
from typing import Any, Protocol

import torch
from torch import Tensor

from executor.trainer._byte_stream import pack
from executor.trainer._communicators import ABORT_KEY, Abortable, GlooCommunicator, join_unless
from executor.trainer.buckets import buckets
from libra.core.errors import UserError

_DISTRIBUTED: Any = torch.distributed
"""Untyped: most of what is used of it here, its stubs do not export."""


class Channel(Protocol):
    """A group of the trainer (rank 0) and engines' workers."""

    def send(self, tensor: Tensor) -> None:
        """Broadcast from rank 0. Raises RuntimeError after the channel's timeout."""
        ...

    def abort(self) -> None:
        """Give up what is in flight and free the group. It may be called from any thread, and more than once."""
        ...


@dataclass(frozen=True, slots=True)
class _Link:
    channel: Channel
    lock: threading.Lock
    timeout_s: float
    bucket_bytes: int
    splits: bool = False
    host: str = ""
    port: int = 0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All weights of one version, on the CPU under their Hugging Face names."""

    version: int
    weights: dict[str, Tensor]

    def info(self) -> list[tuple[str, str, list[int]]]:
        """Name, dtype (`float32`) and shape of every tensor, in the order of sending."""
        return [(n, str(t.dtype).removeprefix("torch."), list(t.shape)) for n, t in self.weights.items()]


class DirectTransfer:
    """Sends a stream of tensors, or weights that it was given to `hold`. Methods may be called from any thread."""

    def __init__(self) -> None:
        self._held: dict[int, Snapshot] = {}  # by version, oldest first
        self._channels: dict[int, _Link] = {}
        self._joining: dict[int, threading.Event] = {}  # by port; set to abort
        self._closed: list[Channel] = []  # idle when they were aborted, and not yet freed

    def hold(self, version: int, weights: dict[str, Tensor]) -> None:
        """Keep these weights for engines to fetch, and those held before; what was held earlier goes."""
        newest = list(self._held.values())[-1:]
        self._held = {s.version: s for s in (*newest, Snapshot(version, weights))}

    def weight_info(self) -> Snapshot:
        """The newest that is held. Raises UserError where nothing was published yet."""
        if not self._held:
            raise UserError("trainer: no weights are held yet; publish with mode direct first")
        return list(self._held.values())[-1]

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
        """Open a group, and block until all workers have joined. An earlier group of that replica is freed.

        timeout_s: for joining, and later for one transfer; raises UserError. bucket_bytes: 0 sends tensor by tensor.
        splits: see `executor.engines.weights.Packing`.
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
        """End the rendezvous or the transfer of the group on `port`, if there is one, and tell its workers."""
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
        """Free the aborted groups. Call it between steps: freeing waits for the GPU, which can deadlock a step."""
        while self._closed:
            self._closed.pop().abort()

    def push(self, replica_id: int, version: int) -> int:
        """Send the weights of `version` to one group; blocks until it has them. Bytes sent."""
        newest = self.weight_info()
        snapshot = self._held.get(version)
        if snapshot is None:
            raise UserError(f"trainer: version {version} is not held, but {newest.version}")
        return self.send(replica_id, version, snapshot.weights.values())

    def send(self, replica_id: int, version: int, tensors: Iterable[Tensor]) -> int:
        """The same for these tensors. Raises UserError."""
        link = self._channels.get(replica_id)
        if link is None:
            raise UserError(f"trainer: replica {replica_id} has no transfer group; call init_direct first")
        deadline_s, sent = time.monotonic() + link.timeout_s, 0
        with link.lock:
            for packed in _on_the_wire(tensors, link.bucket_bytes, link.splits):
                try:
                    if self._channels.get(replica_id) is not link:
                        raise RuntimeError("the transfer was aborted")
                    if time.monotonic() > deadline_s:
                        raise RuntimeError(f"it took more than {link.timeout_s:g} s")
                    link.channel.send(packed)
                except RuntimeError as error:
                    self.abort(link.port)  # half a transfer cannot be continued
                    raise UserError(
                        f"trainer: sending version {version} to replica {replica_id} failed ({error})"
                    ) from error
                sent += packed.nbytes
        return sent


def _on_the_wire(tensors: Iterable[Tensor], bucket_bytes: int, splits: bool) -> Iterator[Tensor]:
    """Yield what each broadcast carries."""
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
    """A new connection is needed, since the group's own is locked while a thread waits on it."""
    with contextlib.suppress(RuntimeError):  # A store that has closed tells the workers the same.
        _DISTRIBUTED.TCPStore(host, port, timeout=timedelta(seconds=5)).set(ABORT_KEY, "")


class GlooChannel:
    """Over the CPU. store: the rendezvous, if the caller has opened it."""

    def __init__(self, host: str, port: int, world_size: int, timeout_s: float, store: Any = None) -> None:
        self._store = store or rendezvous_store(host, port, world_size, timeout_s)
        prefix = _DISTRIBUTED.PrefixStore(f"tcp://{host}:{port}", self._store)  # as vLLM names it
        backend = _DISTRIBUTED.ProcessGroupGloo(prefix, 0, world_size, timedelta(seconds=timeout_s))
        backend._set_sequence_number_for_group()
        self._communicator = Abortable(GlooCommunicator(backend))

    def send(self, tensor: Tensor) -> None:
        """See `Channel`."""
        self._communicator.broadcast(tensor.cpu(), 0)

    def abort(self) -> None:
        """See `Channel`. Closing the connections ends the engine's wait too."""
        self._communicator.destroy()
        self._store = None


class NcclChannel:
    """Over NCCL, with vLLM's own communicator, so it must be installed here too. store: as for `GlooChannel`."""

    def __init__(self, host: str, port: int, world_size: int, timeout_s: float, store: Any = None) -> None:
        from vllm.distributed.device_communicators.pynccl import PyNcclCommunicator
        from vllm.distributed.utils import StatelessProcessGroup

        self._store = store or rendezvous_store(host, port, world_size, timeout_s)
        group = StatelessProcessGroup(rank=0, world_size=world_size, store=self._store)
        self._device = torch.device("cuda", torch.cuda.current_device())
        self._communicator = Abortable(PyNcclCommunicator(group, device=self._device))
        # A stuck broadcast must not block the stream that trains.
        self._stream = torch.cuda.Stream(self._device)
        self._timeout_s = timeout_s

    def send(self, tensor: Tensor) -> None:
        """See `Channel`."""
        on_gpu, deadline_s = tensor.to(self._device), time.monotonic() + self._timeout_s
        self._stream.wait_stream(torch.cuda.current_stream())
        self._communicator.broadcast(on_gpu, 0, stream=self._stream)
        while not self._stream.query():
            self._communicator.check()
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"no answer for {self._timeout_s:g} s")
            time.sleep(1e-4)
        self._communicator.check()  # An aborted broadcast ends as if it had worked.

    def abort(self) -> None:
        """See `Channel`. vLLM's `destroy` is ncclCommAbort."""
        self._communicator.destroy()


def rendezvous_store(host: str, port: int, world_size: int, timeout_s: float, *, listen: bool = True) -> Any:
    """A rendezvous, as its server or as one who joins. The server listens on `host` alone, where torch left to
    itself would on all addresses. Raises OSError where the port is taken."""
    server: dict[str, Any] = {}
    if listen:
        listener = socket.create_server((host, port), backlog=64)
        server = {"multi_tenant": True, "master_listen_fd": listener.detach()}
    timeout = timedelta(seconds=timeout_s)
    return _DISTRIBUTED.TCPStore(
        host, port, world_size, is_master=listen, timeout=timeout, wait_for_workers=False, **server
    )
