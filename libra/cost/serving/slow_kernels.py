"""The costs of kernels that fall short of the roofline: sparse attention, recurrences, 4-bit experts.

The constants are fitted to aiconfigurator-core 0.12.0's timings of vLLM 0.24 kernels on H100, H200 and B200.
`python -m benchmarks.published.slow_kernels` reproduces the fits.
"""

from math import inf
from typing import Final

from libra.cost.architectures import architecture_of
from libra.cost.hardware import Gpu, Model

_INDEXER_S: Final = 92e-6
_BLACKWELL_INDEXER_S: Final = 125e-6
"""The time per layer for a sparse attention indexer to score and select tokens, at any batch size."""
_HOPPER_FOUR_BIT_BYTES_PER_S: Final = 2.8e12
"""The rate at which Hopper reads 4-bit weights, which it must convert because it has no 4-bit matmul. The
rate is the same on H100 and H200.
"""
_SCAN_TOKEN_S: Final = 50e-9
"""The time per prefilled token of one recurrent layer. The scan is sequential, so TP does not speed it up.
The value is for Gated DeltaNet on a long prompt, and is assumed for Mamba-2.
"""


def indexers_s(gpu: Gpu, model: Model) -> float:
    """Return the time that sparse attention indexers add to each step.

    A layer that reuses another layer's token selection adds nothing.
    """
    each_s = _BLACKWELL_INDEXER_S if architecture_of(gpu) == "blackwell" else _INDEXER_S
    return each_s * sum(count for layer, count in model.kinds if layer.mixer.index_flops)


def scans_s(model: Model) -> float:
    """Return the time that the recurrent layers add per prefilled token."""
    return _SCAN_TOKEN_S * sum(count for layer, count in model.kinds if layer.mixer.scan_flops)


def most_expert_bytes_per_s(gpu: Gpu, model: Model) -> float:
    """Return the maximum rate at which a GPU can read routed expert weights, however fast its memory is.

    The rate is infinite unless the GPU has to convert 4-bit weights as it reads them.
    """
    is_converted = model.weight_dtype in ("mxfp4", "int4") and architecture_of(gpu) == "hopper"
    return _HOPPER_FOUR_BIT_BYTES_PER_S if is_converted else inf
