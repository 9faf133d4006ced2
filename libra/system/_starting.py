"""Settings for a command's own process that shorten its start. Python calls leave their process alone."""

import gc
import os


def start_quickly() -> None:
    """Call this before numpy is imported."""
    gc.set_threshold(250_000, 20, 100)  # The default spends a quarter of the imports' time on collections.
    calm_blas()


def calm_blas() -> None:
    """Let OpenBLAS's idle threads sleep at once. Otherwise each spins for a tenth of a second at numpy's import."""
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
