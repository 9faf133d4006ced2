"""Offloading of a trainer rank's GPU memory between train steps.

The policy's weights stay, so publishing, scoring and exporting work at any time. The optimizer's state is
not moved here: its own config decides whether it is on the host. On a CPU, only the gradients are freed.
"""

import contextlib
import mmap
import time
from typing import Any

import torch
from torch import Tensor

_PINNED: list[mmap.mmap] = []
"""The pinned pages, kept until process exit because they must not be unmapped while registered with CUDA."""


def host_tensor(count: int, dtype: torch.dtype) -> Tensor:
    """Allocate a zeroed host tensor, pinned if there is a GPU.

    This avoids torch's pinned allocator, which rounds sizes up to a power of two.
    """
    if not torch.cuda.is_available():
        return torch.zeros(count, dtype=dtype)
    # Use separate pages, because a page can be pinned only once.
    pages = mmap.mmap(-1, count * dtype.itemsize, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        pages.madvise(mmap.MADV_HUGEPAGE)
    host = torch.frombuffer(pages, dtype=dtype).zero_()
    runtime: Any = torch.cuda.cudart()
    torch.cuda.check_error(runtime.cudaHostRegister(host.data_ptr(), host.nbytes, 0))
    _PINNED.append(pages)
    return host


class Offloader:
    """Frees GPU memory between train steps by dropping gradients and offloading the reference model.

    Args:
        model: The policy, wrapped for training.
        reference: The reference model, or None.

    Attributes:
        elapsed_s: The combined duration of the last restore and offload.
    """

    def __init__(self, model: Any, reference: Any) -> None:
        self._model = model
        self._on_gpu = torch.cuda.is_available()
        # The reference model never changes, so it is copied to the host once.
        self._host: dict[Tensor, Tensor] = {
            weight: host_tensor(weight.numel(), weight.dtype).view_as(weight).copy_(weight)
            for weight in (reference.parameters() if reference is not None and self._on_gpu else ())
        }
        self.elapsed_s = 0.0

    def offload(self) -> None:
        """Free the GPU's gradients and reference model, returning once other processes can use the memory."""
        start_s = time.perf_counter()
        for weight, host in self._host.items():
            weight.data = host
        self._model.offload_grad_buffers(synchronize=self._on_gpu, empty_cache=self._on_gpu)
        self.elapsed_s += time.perf_counter() - start_s

    def restore(self) -> None:
        """Restore the reference model and gradient buffers for a train step."""
        start_s = time.perf_counter()
        for weight, host in self._host.items():
            weight.data = host.to("cuda", non_blocking=True)
        self._model.restore_grad_buffers(synchronize=self._on_gpu)
        self.elapsed_s = time.perf_counter() - start_s
