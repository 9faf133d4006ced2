"""Keeps the numerical libraries of a limited program to one thread."""

from typing import Final

ONE_THREAD: Final = dict.fromkeys(
    (
        "OMP_NUM_THREADS",
        "OPENBLAS_NUM_THREADS",
        "MKL_NUM_THREADS",
        "NUMEXPR_NUM_THREADS",
        "RAYON_NUM_THREADS",
    ),
    "1",
)
"""They would start a thread for each core in view. On a GPU node, those exceed the limits on memory and processes."""
