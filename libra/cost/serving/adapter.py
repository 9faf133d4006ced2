"""The overhead that serving a LoRA adapter adds to engine steps.

vLLM does not merge the adapter into the weights. For each matmul, it clears a buffer and runs two more
kernels, which reread the input and add to the output. Only the kernel launch time is fitted to measurements.
"""

from dataclasses import replace
from typing import Final

from libra.cost.hardware import BF16_BYTES, Gpu, Model
from libra.cost.serving.analytic import SHARES
from libra.cost.serving.step_time import ReplicaCost

_KERNELS_S: Final = 10e-6
"""The assumed time of the three small LoRA kernels per matmul, inside a CUDA graph."""
_LAUNCHES_S: Final = 250e-6
"""The CPU time to launch one matmul's LoRA kernels without a CUDA graph. It is fitted to five verl logs, for
models with 1.5 to 72 billion parameters.
"""
FUSED_WITH: Final = {
    "k_proj": "q_proj",
    "v_proj": "q_proj",
    "up_proj": "gate_proj",
    "in_proj_z": "in_proj_qkv",
    "in_proj_a": "in_proj_b",
    "kv_a_proj_with_mqa": "q_a_proj",
}
"""A map from each projection to the one that the engine fuses it with into a single matmul."""


def with_adapter(cost: ReplicaCost, gpu: Gpu, model: Model) -> ReplicaCost:
    """Return a replica's step cost with the overhead of serving the model's LoRA adapter added."""
    if model.lora is None:
        return cost
    num_matmuls = num_elements = 0
    for layer, count in model.kinds:
        adapted = model.lora.adapted(layer)
        num_matmuls += count * len({FUSED_WITH.get(each.name, each.name) for each in adapted})
        num_elements += count * sum(each.inputs + 2 * each.outputs for each in adapted)
    bandwidth = gpu.memory_bytes_per_s * SHARES.weights_share * cost.tp
    adapter_bytes = cost.attention_ranks * model.adapter_params * BF16_BYTES
    step_s = num_matmuls * _KERNELS_S + adapter_bytes / bandwidth
    token_s = num_elements * BF16_BYTES / bandwidth
    token_s += 2 * model.adapter_params / (gpu.peak_bf16_flops * SHARES.gemm_share * cost.tp)
    lost_tokens = adapter_bytes // (cost.tp * model.kv_bytes_per_token(cost.tp))
    return replace(
        cost,
        decode_base_s=cost.decode_base_s + step_s,
        decode_per_seq_s=cost.decode_per_seq_s + token_s,
        least_per_seq_s=cost.least_per_seq_s and cost.least_per_seq_s + token_s,
        prefill_base_s=cost.prefill_base_s + step_s,
        prefill_per_token_s=cost.prefill_per_token_s + token_s,
        eager_host_s=cost.eager_host_s + num_matmuls * _LAUNCHES_S,
        kv_capacity_tokens=max(1, cost.kv_capacity_tokens - lost_tokens),
        source=f"{cost.source}, with an estimate for LoRA",
    )
