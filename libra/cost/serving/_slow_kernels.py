"""Kernels that take longer than their bytes and FLOPs explain: sparse attention, recurrences and 4-bit experts.

The constants are fitted to the kernels of vLLM 0.24 that aiconfigurator-core 0.12.0 timed on H100, H200 and B200.
`python -m benchmarks.published.slow_kernels` repeats the fits.
"""

from math import inf
from typing import Final

from libra.cost._architectures import architecture_of
from libra.cost.hardware import Gpu, Model

_INDEXER_S: Final = 92e-6
_BLACKWELL_INDEXER_S: Final = 125e-6
"""What scoring the context and choosing its tokens add to a layer, whatever the batch."""
_HOPPER_FOUR_BIT_BYTES_PER_S: Final = 2.8e12
"""Hopper has no 4-bit products, so it converts the weights as it reads them. That is as fast on H100 as on H200."""
_SCAN_TOKEN_S: Final = 50e-9
"""A recurrent layer walks through a prompt in order, so TP does not speed that up. This is Gated DeltaNet's time for
a token of a long prompt, and Mamba-2 is assumed to take as long."""


def indexers_s(gpu: Gpu, model: Model) -> float:
    """Return what sparse attention adds to every step. A layer that reuses another's choice adds nothing."""
    each_s = _BLACKWELL_INDEXER_S if architecture_of(gpu) == "blackwell" else _INDEXER_S
    return each_s * sum(count for layer, count in model.kinds if layer.mixer.index_flops)


def scans_s(model: Model) -> float:
    """Return what the recurrent layers add for each prefilled token."""
    return _SCAN_TOKEN_S * sum(count for layer, count in model.kinds if layer.mixer.scan_flops)


def most_expert_bytes_per_s(gpu: Gpu, model: Model) -> float:
    """Return the rate at which a GPU can take in the routed experts' weights, however fast its memory is."""
    is_converted = model.weight_dtype in ("mxfp4", "int4") and architecture_of(gpu) == "hopper"
    return _HOPPER_FOUR_BIT_BYTES_PER_S if is_converted else inf
