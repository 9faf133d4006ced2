"""Distribution of a pool's GPUs among pipelines, one replica at a time, for the simple allocators."""

from collections.abc import Callable, Mapping
from heapq import heapify, heappop, heappush
from typing import TypeAlias

from libra.fleet.gpus import NO_GPUS, GpuSet
from libra.fleet.view import PipelineView

Choice: TypeAlias = Callable[[PipelineView, GpuSet], int | None]
"""A function that returns a pipeline's next replica that fits within the given GPUs, or None."""


def deal(
    pipelines: Mapping[str, PipelineView],
    room: GpuSet,
    choose: Choice,
    *,
    steps: Mapping[str, float],
    begun: Mapping[str, float] | None = None,
) -> dict[str, GpuSet]:
    """Distribute the GPUs in `room` one replica at a time, and return each pipeline's GPUs.

    The pipeline with the smallest total so far picks next, using `choose`. Ties go to the first listed. No
    GPU is assigned twice.

    Args:
        steps: How much each replica adds to a pipeline's total.
        begun: Each pipeline's initial total.
    """
    assigned = dict.fromkeys(pipelines, NO_GPUS)
    queue = [(begun[name] if begun else 0.0, order, name) for order, name in enumerate(pipelines)]
    heapify(queue)
    while queue:
        score, order, name = heappop(queue)
        rank = choose(pipelines[name], room)
        if rank is not None:
            gpus = pipelines[name].ranks[rank].gpus
            assigned[name] |= gpus
            room &= ~gpus
            heappush(queue, (score + steps[name], order, name))
    return assigned
