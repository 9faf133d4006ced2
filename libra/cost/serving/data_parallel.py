"""The step times of an engine with data-parallel attention, derived from those of one rank.

Each rank stores all weights except the routed experts, and the KV cache of its own sequences. Experts are
sharded over all GPUs, so each MoE layer sends tokens to other ranks and back, and the ranks run in lockstep.
"""

from dataclasses import replace
from typing import Final

from libra.cost.hardware import Gpu, Model
from libra.cost.serving.step_time import ReplicaCost

_EXCHANGED_BYTES: Final = 3
"""The bytes sent per hidden-state element routed to an expert: FP8 out and bfloat16 back, as in DeepEP."""
_DIVIDED_COEFFICIENTS: Final = (
    "decode_per_seq_s",
    "decode_per_context_token_s",
    "prefill_per_token_s",
    "prefill_per_attention_s",
    "compute_per_seq_s",
    "experts_per_seq_s",
    "host_per_seq_s",
    "decode_host_per_seq_s",
    "admission_per_seq_s",
)
"""The cost coefficients for work that is divided among the data-parallel ranks."""


def across_ranks(
    rank: ReplicaCost, gpu: Gpu, model: Model, num_gpus: int, exchange_layer_s: float, gpus_per_node: int
) -> ReplicaCost:
    """Return the cost of an engine with data-parallel attention, given the cost of one attention rank.

    Args:
        rank: The cost of an engine that has only one rank's GPUs and uses expert parallelism.
        exchange_layer_s: The fixed time per MoE layer to send tokens to experts and back.
    """
    dp = model.dp_of(num_gpus)
    each = {name: getattr(rank, name) / dp for name in _DIVIDED_COEFFICIENTS}
    token_s = _exchange_token_s(gpu, model, num_gpus, gpus_per_node)
    each["decode_per_seq_s"] += token_s
    each["prefill_per_token_s"] += token_s
    exchange_s = model.num_expert_layers * exchange_layer_s
    alone = replace(model, attention_dp=())
    held_share = model.served_expert_bytes(num_gpus) / (alone.served_expert_bytes(rank.tp) or 1.0)
    whole = replace(
        rank,
        tp=num_gpus,
        attention_ranks=dp,
        expert_ranks=num_gpus if model.num_experts else 1,
        decode_base_s=rank.decode_base_s + exchange_s,
        prefill_base_s=rank.prefill_base_s + exchange_s,
        prefill_per_rank_token_s=each["prefill_per_token_s"] - each["experts_per_seq_s"],
        experts_s=rank.experts_s * held_share,
        compute_bound_batch=rank.compute_bound_batch * dp,
        capture_tokens=rank.capture_tokens * dp,
    )
    return replace(whole, **each)


def crosses_network(gpu: Gpu, num_gpus: int, gpus_per_node: int) -> bool:
    """Return whether an engine with `num_gpus` GPUs exceeds both a node and an NVLink domain."""
    return num_gpus > max(gpu.nvlink_domain_gpus, gpus_per_node)


def _exchange_token_s(gpu: Gpu, model: Model, num_gpus: int, gpus_per_node: int) -> float:
    """Return the time that one token adds to a step by being sent to its experts and back.

    All GPUs send in parallel, each over its own link.
    """
    far_share = max(0.0, 1 - max(gpu.nvlink_domain_gpus, gpus_per_node) / num_gpus)
    byte_s = max(far_share / gpu.network_bytes_per_s, 1 / gpu.node_bytes_per_s)
    numbers = model.num_expert_layers * model.experts_per_token * model.hidden
    return numbers * _EXCHANGED_BYTES * byte_s / num_gpus
