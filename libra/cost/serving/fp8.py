"""The overheads that keep FP8 engines from achieving half the memory traffic and twice the FLOP/s.

Unless noted otherwise, the constants are fitted to aiconfigurator-core 0.12.0's timings of vLLM 0.24 kernels
on H100, H200, B200 and GB200. `python -m benchmarks.published.fp8_kernels` reproduces the fits.
"""

from typing import Final, NamedTuple

from libra.cost.architectures import architecture_of
from libra.cost.hardware import Gpu, Model
from libra.cost.layers import Layer

_WEIGHTS_SHARE: Final = 0.91
"""The memory bandwidth that an FP8 matmul achieves, relative to a bfloat16 matmul."""
_QUANTIZE_FIXED_S, _QUANTIZE_PER_ELEMENT_S = 2.4e-6, 2.4e-12
"""The fixed and per-element time to quantize a matmul's input to FP8."""

_HOPPER_CACHE_BYTES_PER_S: Final = {64: 2.35e12, 128: 2.85e12, 192: 1.78e12, 256: 1.4e12}
"""The maximum rate at which FlashAttention 3 reads an FP8 KV cache, by head size, however fast the memory is."""
_HOPPER_HEAD_S: Final = 10e-9
"""The extra time that FlashAttention 3 takes per sequence and KV head with an FP8 cache."""
_HOPPER_LAYER_S, _LAYER_S = 4.4e-6, 0.9e-6
"""The extra time per layer with an FP8 KV cache, on Hopper and on other GPUs. The source is vLLM's blog of
2026-04-22, which measured Llama-3.1-8B on H100 and B200.
"""


class Overheads(NamedTuple):
    """The overheads of FP8 kernels in an engine.

    Attributes:
        step_s: The added time per step.
        sequence_s: The added time per decoding sequence.
        prefilled_s: The added time per prefilled token.
        weights_share: A multiplier on the bandwidth for reading weights.
        cache_byte_s: The minimum time to read one byte of KV cache.
    """

    step_s: float = 0.0
    sequence_s: float = 0.0
    prefilled_s: float = 0.0
    weights_share: float = 1.0
    cache_byte_s: float = 0.0


def has_fp8_products(gpu: Gpu, model: Model) -> bool:
    """Return whether the engine runs its matmuls in FP8.

    On a GPU without FP8 support, it converts FP8 weights to bfloat16 as it reads them.
    """
    return model.weight_dtype == "fp8" and gpu.peak_fp8_flops > 0


def overheads(gpu: Gpu, model: Model, tp: int) -> Overheads:
    """Return the extra time that an engine spends because its matmuls or its KV cache use FP8."""
    step_s = token_s = heads_s = byte_s = 0.0
    share = 1.0
    if has_fp8_products(gpu, model):
        share = _WEIGHTS_SHARE
        step_s += 2 * model.num_blocks * _QUANTIZE_FIXED_S
        token_s += _QUANTIZE_PER_ELEMENT_S * sum(
            count * _inputs(layer, model.hidden, tp) for layer, count in model.kinds
        )
    if model.kv_dtype == "fp8":
        is_hopper = architecture_of(gpu) == "hopper"
        byte_s = _hopper_byte_s(model) if is_hopper else 0.0
        for layer, count in model.kinds:
            if layer.mixer.kv_width:
                step_s += count * (_HOPPER_LAYER_S if is_hopper else _LAYER_S)
                heads_s += count * is_hopper * _HOPPER_HEAD_S * -(-layer.mixer.kv_heads // tp)
    return Overheads(step_s, token_s + heads_s, token_s, share, byte_s)


def _hopper_byte_s(model: Model) -> float:
    sizes = [layer.mixer.kv_width // 2 for layer, _ in model.kinds if layer.mixer.kind == "attention"]
    rates = _HOPPER_CACHE_BYTES_PER_S
    return 1 / rates[next((size for size in rates if size >= max(sizes)), max(rates))] if sizes else 0.0


def _inputs(layer: Layer, hidden: int, tp: int) -> float:
    """Return the activations per token that one GPU must quantize to FP8 for a layer's matmuls.

    Each attention or FFN block counts as two matmuls.
    """
    ffn = layer.ffn
    mixed = hidden if layer.mixer.params else 0
    return layer.num_blocks * hidden + (mixed + ffn.width + ffn.experts_per_token * ffn.expert_width) / tp
