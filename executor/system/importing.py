"""Helpers that speed up the startup of programs with heavy imports."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Speed up the imports in this block by keeping the garbage collector away from their objects.

    Collection is disabled in the block, and `gc.freeze` is called afterwards. Modules stay loaded until exit,
    so scanning them frees nothing, yet takes a quarter of the import time of torch and pandas.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def without_module(name: str) -> Iterator[None]:
    """Hide a module in this block from libraries that import it optionally, unless already loaded."""
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # pyright: ignore[reportArgumentType]
    try:
        yield
    finally:
        del sys.modules[name]
