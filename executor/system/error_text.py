"""Helpers that read the text of errors from other libraries and processes."""

import re
from typing import Final

_OUT_OF_MEMORY: Final = re.compile(r"out of memory|OutOfMemoryError|_STATUS_ALLOC_FAILED|DefaultCPUAllocator")
"""The out-of-memory messages of torch's allocators, the CUDA runtime, NCCL, cuBLAS and cuDNN."""


def first_line(error: BaseException) -> str:
    """Return the first line of an exception's message, or its type name."""
    lines = str(error).strip().splitlines()
    return lines[0] if lines else type(error).__name__


def says_out_of_memory(text: str) -> bool:
    """Return whether an error message reports a failed allocation.

    This goes by the text, since the driver sees only a rank's last log line.
    """
    return _OUT_OF_MEMORY.search(text) is not None
