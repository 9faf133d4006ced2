"""Roofline bounds that keep a replica's step costs within the GPU's peak FLOP/s and memory bandwidth.

They apply to costs from any source. A fit may predict impossible speeds outside the measured batch sizes, or
on another GPU.
"""

from dataclasses import replace
from typing import Final

from libra.cost.architectures import is_cpu
from libra.cost.hardware import BF16_BYTES, Gpu, Model
from libra.cost.layers import count_lookup_params
from libra.cost.serving.fp8 import has_fp8_products
from libra.cost.serving.step_time import ReplicaCost

_ROUNDING: Final = 1 + 1e-12


def unread_params(model: Model) -> int:
    """Return the number of embedding parameters that are only looked up, rather than read in every step.

    A tied input embedding is excluded, because it is read as the output layer.
    """
    return (0 if model.tied_embeddings else model.embedding_params) + count_lookup_params(model.kinds)


def dense_read_bytes(model: Model, tp: int) -> float:
    """Return the weight bytes that each of `tp` GPUs reads in every step, excluding routed experts."""
    unread_bytes = unread_params(model) * BF16_BYTES / model.rank_tp(tp)
    return model.served_bytes(tp) - model.served_expert_bytes(tp) - unread_bytes


def prefilled_params(model: Model) -> int:
    """Return the active parameters per prefilled token, excluding the embedding and the output layer.

    Only a prompt's last token needs the output layer.
    """
    return model.num_active_params - model.embedding_params * (1 if model.tied_embeddings else 2)


def within_peak(cost: ReplicaCost, gpu: Gpu, model: Model) -> ReplicaCost:
    """Return the cost with each coefficient raised to at least its roofline time. A CPU's cost is unchanged."""
    if is_cpu(gpu):
        return cost
    tp, bandwidth = cost.tp, gpu.memory_bytes_per_s
    matmul_flops = tp * (gpu.peak_fp8_flops if has_fp8_products(gpu, model) else gpu.peak_bf16_flops)
    # With an FP8 cache, attention may multiply in FP8 too.
    attention = max(gpu.peak_bf16_flops, gpu.peak_fp8_flops if model.kv_dtype == "fp8" else 0.0)
    context_bytes, context_flops, state_bytes = model.decode_work(tp)
    weights_s = dense_read_bytes(model, tp) / bandwidth
    least = {
        "decode_base_s": weights_s,
        "decode_per_seq_s": state_bytes / bandwidth,
        "decode_per_context_token_s": max(context_bytes / bandwidth, context_flops / attention),
        # A prefill step already takes at least `decode_base_s`, but the experts' time is added only to
        # `prefill_base_s`.
        "prefill_base_s": weights_s if model.num_experts else 0.0,
        "prefill_per_token_s": 2 * prefilled_params(model) / matmul_flops
        + model.mixer_flops / (tp * attention),
        "prefill_per_attention_s": model.attention_flops / (tp * attention),
        "experts_s": model.served_expert_bytes(tp) / bandwidth if cost.num_experts else 0.0,
    }
    raised = {name: seconds for name, seconds in least.items() if seconds > getattr(cost, name) * _ROUNDING}
    source = f"{cost.source}, with {' and '.join(raised)} at the GPU's peak" if raised else cost.source
    token_s = 2 * (prefilled_params(model) + model.embedding_params) / matmul_flops
    return replace(cost, source=source, least_per_seq_s=token_s, **raised)


def with_physical_slope(cost: ReplicaCost, gpu: Gpu, model: Model) -> ReplicaCost:
    """Correct a fitted cost whose KV cache reads are faster than the memory bandwidth allows.

    Time moves from a step's fixed part to its KV reads, so a step with a full cache takes as long as before.
    The log of a saturated engine determines the sum of those two parts, but hardly their split.
    """
    slope_s = within_peak(cost, gpu, model).decode_per_context_token_s
    moved_s = (slope_s - cost.decode_per_context_token_s) * cost.kv_capacity_tokens
    return replace(
        cost,
        decode_per_context_token_s=slope_s,
        decode_base_s=cost.decode_base_s - moved_s,
        prefill_base_s=cost.prefill_base_s - moved_s,
    )
