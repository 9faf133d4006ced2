"""Process-wide settings that speed up CLI startup. The Python API does not apply them."""

import gc
import os


def start_quickly() -> None:
    """Tune garbage collection and OpenBLAS for faster imports. Call this before importing numpy."""
    # With the default thresholds, garbage collection takes a quarter of the import time.
    gc.set_threshold(250_000, 20, 100)
    calm_blas()


def calm_blas() -> None:
    """Make idle OpenBLAS threads sleep immediately instead of spinning for 0.1 s on numpy's import."""
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
