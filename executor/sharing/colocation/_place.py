"""Where one of vLLM's workers stands among those of its engine."""

from typing import Any


def device_index(worker: Any) -> int:
    """Return which of the engine's devices the worker has. Its own `rank` counts only within its attention rank."""
    parallel = getattr(worker, "parallel_config", None)
    if parallel is None:
        return worker.rank
    return parallel.data_parallel_index * parallel.world_size + worker.rank
