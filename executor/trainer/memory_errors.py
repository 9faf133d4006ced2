"""Detection of out-of-memory errors by their text, since the driver sees only a rank's last log line."""

import re
from typing import Final

_OUT_OF_MEMORY: Final = re.compile(r"out of memory|OutOfMemoryError|_STATUS_ALLOC_FAILED|DefaultCPUAllocator")
"""The out-of-memory messages of torch's allocators, the CUDA runtime, NCCL, cuBLAS and cuDNN."""


def says_out_of_memory(text: str) -> bool:
    """Return whether an error message reports a failed allocation."""
    return _OUT_OF_MEMORY.search(text) is not None
