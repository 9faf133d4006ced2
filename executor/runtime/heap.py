"""Returns the C heap's free pages to the operating system.

The buffers of thousands of open streams fragment the heap, and glibc only trims its top automatically. The
driver's resident memory would otherwise grow with every step, even though the memory in use does not.
"""

import ctypes
from typing import Final

_MALLOC_TRIM: Final = getattr(ctypes.CDLL(None), "malloc_trim", None)


def release_free_pages() -> None:
    """Return free heap pages to the OS, which takes about a millisecond. A no-op without glibc."""
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(ctypes.c_size_t(0))
