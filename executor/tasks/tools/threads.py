"""Environment variables that make a sandboxed program's numerical libraries single-threaded."""

from typing import Final

ONE_THREAD: Final[dict[str, str]] = dict.fromkeys(
    (
        "OMP_NUM_THREADS",
        "OPENBLAS_NUM_THREADS",
        "MKL_NUM_THREADS",
        "NUMEXPR_NUM_THREADS",
        "RAYON_NUM_THREADS",
    ),
    "1",
)
"""Variables that limit numerical libraries to one thread. Their default of one per visible core would exceed
the sandbox's memory and process limits on a GPU node.
"""
