"""The conditions for cuDNN attention in Libra's Megatron trainer: Hopper or newer GPUs, and long sequences."""

from typing import Final

from libra.cost.architectures import reference_of
from libra.cost.hardware import Gpu

CUDNN_FROM_TOKENS: Final = 2048
_HOPPER_FLOPS: Final = 750e12
"""The lowest peak bf16 FLOP/s of any H100 variant."""


def has_cudnn_attention(gpu: Gpu) -> bool:
    """Return whether the cost model assumes cuDNN attention on this GPU (Hopper or newer).

    A GPU derived from a catalogue entry is judged by that entry.
    """
    return (reference_of(gpu) or gpu).peak_bf16_flops >= _HOPPER_FLOPS
