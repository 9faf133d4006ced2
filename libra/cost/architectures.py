"""The matching of a custom GPU to a similar GPU in the built-in catalogue.

A GPU with slightly changed specs can then reuse the catalogue GPU's measurements and fitted constants.
"""

import math
from functools import cache
from typing import Final

from libra.cost.hardware import Gpu, find_gpu, gpu_names

_MAX_SPEC_RATIO: Final = 1.2
"""A GPU without `base` matches a catalogue entry if bandwidths and peak FLOP/s are within this factor."""


@cache
def reference_of(gpu: Gpu) -> Gpu | None:
    """Return the catalogue GPU that `gpu` is a variant of: its `base`, the closest similar GPU, or None."""
    listed = [find_gpu(name) for name in ([gpu.base] if gpu.base else gpu_names())]
    candidates = [each for each in listed if gpu.architecture in ("", each.architecture)]
    closest = min(candidates, key=lambda each: _distance(each, gpu), default=None)
    if closest is None or (not gpu.base and _distance(closest, gpu) > math.log(_MAX_SPEC_RATIO)):
        return None
    return closest


def architecture_of(gpu: Gpu) -> str:
    """Return the GPU's `architecture`, defaulting to that of the matching catalogue GPU, or "other"."""
    reference = reference_of(gpu)
    return gpu.architecture or (reference.architecture if reference else "other")


def is_cpu(gpu: Gpu) -> bool:
    """Return whether the device is a CPU, whose specs do not come from a datasheet."""
    return gpu.name == "CPU" or architecture_of(gpu) == "cpu"


def _distance(first: Gpu, second: Gpu) -> float:
    rates = ("memory_bytes_per_s", "peak_bf16_flops", "node_bytes_per_s")
    return max(abs(math.log(getattr(first, name) / getattr(second, name))) for name in rates)
