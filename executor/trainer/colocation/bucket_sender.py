"""The trainer side of colocated weight sync.

Weights pass through one shared buffer, a bucket at a time. A Unix socket carries one byte when the buffer is
full, and one back when it has been read. It also lets either side detect the other's death immediately.

The buffer is shared through CUDA IPC or, on a CPU, a memfd. Handles are plain JSON, so nothing is unpickled. The
CUDA driver is called directly because torch's sharing counts references across processes, and would leak a block
whose reader died. Here only the owner controls the lifetime, and the kernel frees a killed owner's memory.
"""

import ctypes
import functools
import hmac
import os
import secrets
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from executor.trainer.byte_stream import PIECES_PER_BUCKET, aligned, pack
from executor.trainer.common.exchange import all_gather_json
from executor.trainer.common.transfer import describe

Handle: TypeAlias = dict[str, Any]

_LAZY_PEER_ACCESS: Final = 1
_CLOSE_ON_EXEC: Final = 1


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
        weights = describe(self._stream.described) if self._rank == 0 else []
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


@contextmanager
def allocated(num_bytes: int, device: torch.device) -> Iterator[tuple[Tensor, Handle]]:
    """Yield a new shareable byte buffer and its handle, and free it on exit. Raises OSError."""
    if device.type == "cpu":
        descriptor = _memory_file("libra-weights")
        try:
            os.posix_fallocate(descriptor, 0, num_bytes)
            handle = {"pid": os.getpid(), "fd": descriptor, "bytes": num_bytes}
            yield _host_tensor(handle), handle
        finally:
            os.close(descriptor)
        return
    torch.cuda.synchronize(device)  # Makes the device's context current for the CUDA driver.
    pointer, raw = ctypes.c_uint64(), _IpcHandle()
    _call("cuMemAlloc_v2", ctypes.byref(pointer), ctypes.c_size_t(num_bytes))
    try:
        _call("cuIpcGetMemHandle", ctypes.byref(raw), pointer)
        yield (
            _device_tensor(pointer, num_bytes),
            {"cuda": bytes(raw).hex(), "gpu": _uuid(device), "bytes": num_bytes},
        )
    finally:
        torch.cuda.synchronize(device)
        _call("cuMemFree_v2", pointer)


@contextmanager
def mapped(handle: Handle, device: torch.device) -> Iterator[Tensor]:
    """Map another process's buffer for the duration of the context. Raises OSError on failure."""
    if "cuda" not in handle:
        yield _host_tensor(handle)
        return
    if device.type != "cuda" or handle["gpu"] != _uuid(device):
        raise OSError(f"the weights are on GPU {handle['gpu']}, which is not this worker's")
    torch.cuda.synchronize(device)
    pointer, raw = ctypes.c_uint64(), _IpcHandle.from_buffer_copy(bytes.fromhex(handle["cuda"]))
    _call("cuIpcOpenMemHandle_v2", ctypes.byref(pointer), raw, _LAZY_PEER_ACCESS)
    try:
        yield _device_tensor(pointer, handle["bytes"])
    finally:
        torch.cuda.synchronize(device)
        _call("cuIpcCloseMemHandle", pointer)


def _memory_file(name: str) -> int:
    """Call the C library's `memfd_create`, which conda's builds of Python leave out of `os`."""
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _host_tensor(handle: Handle) -> Tensor:
    path = f"/proc/{int(handle['pid'])}/fd/{int(handle['fd'])}"
    if not os.readlink(path).startswith("/memfd:libra-weights"):
        raise OSError(f"{path} is not a trainer's buffer")
    return torch.from_file(path, shared=True, size=handle["bytes"], dtype=torch.uint8)


def _device_tensor(pointer: ctypes.c_uint64, num_bytes: int) -> Tensor:
    interface = {"shape": (num_bytes,), "typestr": "|u1", "data": (pointer.value, False), "version": 2}
    return torch.as_tensor(SimpleNamespace(__cuda_array_interface__=interface), device="cuda")


def _uuid(device: torch.device) -> str:
    return str(torch.cuda.get_device_properties(device).uuid)


class _IpcHandle(ctypes.Structure):
    _fields_ = (("reserved", ctypes.c_ubyte * 64),)


@functools.cache
def _driver() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


def _call(name: str, *arguments: object) -> None:
    status = getattr(_driver(), name)(*arguments)
    if status:
        text = ctypes.c_char_p()
        _driver().cuGetErrorString(status, ctypes.byref(text))
        raise OSError(f"{name} failed: {(text.value or b'unknown error').decode()}")
