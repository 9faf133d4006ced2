"""Quicker starts of programs that import much."""

import gc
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
