"""The scaling of measured or tabulated engine step times to another precision or a similar GPU.

Without scaling, comparing FP8 with bf16, for example, could compare an analytic estimate with a measurement.
The gap between those sources would look like a speedup or slowdown.
"""

from dataclasses import replace
from typing import Final

from libra.cost.hardware import Gpu, Model
from libra.cost.serving.analytic import analytic_cost
from libra.cost.serving.step_time import ReplicaCost

_GPU_TIMES: Final = (
    "decode_base_s",
    "decode_per_seq_s",
    "decode_per_context_token_s",
    "prefill_base_s",
    "prefill_per_token_s",
    "experts_s",
)


def without_fp8(model: Model) -> Model:
    """Return the model with bfloat16 in place of FP8, for the weights and the KV cache."""
    weights = "bf16" if model.weight_dtype == "fp8" else model.weight_dtype
    return replace(model, weight_dtype=weights, kv_dtype="bf16")


def transferred(cost: ReplicaCost, known: tuple[Gpu, Model], wanted: tuple[Gpu, Model]) -> ReplicaCost:
    """Scale a replica's step times from the `known` GPU and model to the `wanted` ones.

    Each GPU time is multiplied by the ratio that the analytic cost model predicts between the two setups. CPU
    times are unchanged.
    """
    (known_gpu, known_model), (gpu, model) = known, wanted
    changes: list[str] = []
    if not known_gpu.same_engine_speed(gpu):
        changes.append(f"the figures of {gpu.name}")
        cost = replace(cost, gpu=gpu.name)
    if not known_model.same_shape(model):
        changes.append(f"{model.weight_dtype} weights and a {model.kv_dtype} cache")
        cost = replace(cost, model=model.name)
    if not changes:
        return cost
    old, new = (analytic_cost(*each, cost.tp, 1) for each in (known, wanted))
    times = {
        name: getattr(cost, name) * getattr(new, name) / getattr(old, name)
        for name in _GPU_TIMES
        if getattr(old, name)
    }
    attention_ratio = new.prefill_per_attention_s / old.prefill_per_attention_s
    return replace(
        cost,
        source=f"{cost.source}, scaled to {' and '.join(changes)}",
        method="transferred" if cost.method == "measured" else cost.method,
        prefill_per_attention_s=cost.prefill_per_attention_s * attention_ratio,
        **times,
    )


def capacity_in_precision(tokens: int, known: Model, wanted: Model, tp: int) -> int:
    """Convert a KV cache capacity in tokens from model `known` to `wanted`, at equal total GPU memory."""
    if known.same_shape(wanted):
        return tokens
    cache_bytes = tokens * known.kv_bytes_per_token(tp) + known.served_bytes(tp) - wanted.served_bytes(tp)
    return max(1, int(cache_bytes // wanted.kv_bytes_per_token(tp)))
