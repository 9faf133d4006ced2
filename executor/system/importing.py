"""Quicker starts of programs that import much."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Keep the garbage collector away from modules that stay for the life of the process.

    It would walk their objects again and again, and find nothing: a quarter of what importing torch and pandas takes.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def without_torch() -> Iterator[None]:
    """Hide torch from libraries that import it whenever it is installed. No effect if it is loaded already."""
    with without_module("torch"):
        yield


@contextmanager
def without_module(name: str) -> Iterator[None]:
    """Hide a module from libraries that import it whenever it is installed. No effect if it is loaded already."""
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # pyright: ignore[reportArgumentType]
    try:
        yield
    finally:
        del sys.modules[name]
