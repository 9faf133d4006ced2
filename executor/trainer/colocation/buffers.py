"""Memory shared between processes on one device, using CUDA IPC or, on a CPU, a memfd.

Handles are plain JSON, so nothing is unpickled. The CUDA driver is called directly because torch's sharing
counts references across processes, and would leak a block whose reader died. Here only the owner controls the
lifetime, and the kernel frees a killed owner's memory.
"""

import ctypes
import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

Handle: TypeAlias = dict[str, Any]

_LAZY_PEER_ACCESS: Final = 1
_CLOSE_ON_EXEC: Final = 1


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
