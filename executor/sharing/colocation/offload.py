"""Frees a trainer rank's GPU between steps: gradients are dropped, and the reference model goes to the host.

The policy's weights stay, so publishing, scoring and exporting work at any time. A colocated optimizer always has
its state on the host. On a CPU only the gradients are freed.
"""

import contextlib
import mmap
import time
from typing import Any

import torch
from torch import Tensor

_PINNED: list[mmap.mmap] = []
"""Pinned pages must not be unmapped while CUDA knows them, so they last as long as the process."""


def host_tensor(count: int, dtype: torch.dtype) -> Tensor:
    """Zeros, pinned if there is a GPU. torch's pinned allocator would round the size up to a power of two."""
    if not torch.cuda.is_available():
        return torch.zeros(count, dtype=dtype)
    pages = mmap.mmap(-1, count * dtype.itemsize, flags=mmap.MAP_PRIVATE)  # a page can be pinned only once
    with contextlib.suppress(OSError):
        pages.madvise(mmap.MADV_HUGEPAGE)
    host = torch.frombuffer(pages, dtype=dtype).zero_()
    runtime: Any = torch.cuda.cudart()
    torch.cuda.check_error(runtime.cudaHostRegister(host.data_ptr(), host.nbytes, 0))
    _PINNED.append(pages)
    return host


class Offloader:
    """model: wrapped for training. reference: None without one. `elapsed_s`: of the last restore and offload."""

    def __init__(self, model: Any, reference: Any) -> None:
        self._model = model
        self._on_gpu = torch.cuda.is_available()
        self._host: dict[Tensor, Tensor] = {  # the reference never changes, so it is copied to the host once
            weight: host_tensor(weight.numel(), weight.dtype).view_as(weight).copy_(weight)
            for weight in (reference.parameters() if reference is not None and self._on_gpu else ())
        }
        self.elapsed_s = 0.0

    def offload(self) -> None:
        """Returns when the memory is free for other processes."""
        start_s = time.perf_counter()
        for weight, host in self._host.items():
            weight.data = host
        self._model.offload_grad_buffers(synchronize=self._on_gpu, empty_cache=self._on_gpu)
        self.elapsed_s += time.perf_counter() - start_s

    def restore(self) -> None:
        """Bring back all that a step needs."""
        start_s = time.perf_counter()
        for weight, host in self._host.items():
            weight.data = host.to("cuda", non_blocking=True)
        self._model.restore_grad_buffers(synchronize=self._on_gpu)
        self.elapsed_s = time.perf_counter() - start_s
