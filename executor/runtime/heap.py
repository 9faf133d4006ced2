"""Returns the C heap's free pages to the system.

The buffers of thousands of open streams fragment the heap, and glibc by itself releases only its top. A driver's
resident memory would then grow with every step, although the memory in use does not.
"""

import ctypes
from typing import Final

_MALLOC_TRIM: Final = getattr(ctypes.CDLL(None), "malloc_trim", None)


def release_free_pages() -> None:
    """Takes about a millisecond. Does nothing without glibc."""
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(ctypes.c_size_t(0))
