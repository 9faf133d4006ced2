"""Helpers that speed up the startup of programs with heavy imports."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Disable garbage collection during imports, then freeze the objects so that it skips them.

    Modules stay loaded until exit, so repeatedly scanning them frees nothing. It accounts for a quarter of
    the import time of torch and pandas.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def without_torch() -> Iterator[None]:
    """Make `import torch` fail in the block, so that libraries skip it. Has no effect if already loaded."""
    with without_module("torch"):
        yield


@contextmanager
def without_module(name: str) -> Iterator[None]:
    """Make importing `name` fail in the block, so that libraries skip it. Has no effect if already loaded."""
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # pyright: ignore[reportArgumentType]
    try:
        yield
    finally:
        del sys.modules[name]
