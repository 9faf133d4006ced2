"""Garbage collector and OpenBLAS settings that speed up imports. Only CLI commands keep them process-wide."""

import gc
import os
import sys
from importlib import import_module
from types import ModuleType
from typing import Final

_RARE_COLLECTIONS: Final = (250_000, 20, 100)
"""With the default thresholds, garbage collection takes a quarter of the import time."""


def start_quickly() -> None:
    """Tune garbage collection and OpenBLAS for faster imports. Call this before importing numpy."""
    gc.set_threshold(*_RARE_COLLECTIONS)
    calm_blas()


def imported_quickly(name: str) -> ModuleType:
    """Import a module with less frequent garbage collection, for speed, and then restore the GC thresholds."""
    if name in sys.modules:
        return import_module(name)
    before = gc.get_threshold()
    gc.set_threshold(*_RARE_COLLECTIONS)
    try:
        return import_module(name)
    finally:
        if not gc.get_freeze_count():  # Move the new objects to the oldest generation without scanning them.
            gc.freeze()
            gc.unfreeze()
        gc.set_threshold(*before)


def calm_blas() -> None:
    """Make idle OpenBLAS threads sleep immediately instead of spinning for 0.1 s on numpy's import."""
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
