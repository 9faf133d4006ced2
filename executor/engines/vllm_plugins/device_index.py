"""The mapping from a vLLM worker to its device index within the engine."""

from typing import Any


def device_index(worker: Any) -> int:
    """Return the index of a worker's device within its engine.

    `worker.rank` alone counts only within one data-parallel rank.
    """
    parallel = getattr(worker, "parallel_config", None)
    if parallel is None:
        return worker.rank
    return parallel.data_parallel_index * parallel.world_size + worker.rank
