"""Size constraints for rollout engines with data-parallel attention, and their KV cache block size."""

from collections.abc import Iterator

from libra.core.errors import UserError
from libra.cost.hardware import DTYPE_BYTES, Model

_MAX_SUGGESTIONS = 10


def require_dp(model: Model, tp: int, dp: int, gpus_per_node: int) -> None:
    """Raise `UserError` unless `dp` is 1 or the model's experts divide evenly over `tp * dp` GPUs."""
    if dp == 1:
        return
    if not model.num_experts:
        raise UserError(
            f"dp {dp} needs a MoE model, and {model.name} is dense, so only dp 1 works; for {dp} "
            f"independent engines, give count: {dp}"
        )
    if spreads_experts(model, tp * dp):
        return
    ranks = [str(size // tp) for size in spread_sizes(model, gpus_per_node) if size % tp == 0 and size > tp]
    held = f"{model.num_experts} experts" + (
        f" and {model.redundant_experts} redundant ones" if model.redundant_experts else ""
    )
    raise UserError(
        f"tp {tp} x dp {dp} = {tp * dp} GPUs do not divide the {held} of {model.name}; at tp {tp}, use a dp of "
        f"{', '.join(['1', *ranks[:_MAX_SUGGESTIONS]])}"
    )


def spreads_experts(model: Model, num_gpus: int) -> bool:
    """Return whether the model is an MoE whose experts divide evenly over `num_gpus` GPUs."""
    return model.num_experts > 0 and (model.num_experts + model.redundant_experts) % num_gpus == 0


def spread_sizes(model: Model, gpus_per_node: int) -> Iterator[int]:
    """Yield the engine sizes, in GPUs, over which the model's experts divide evenly.

    Each size is a divisor or a multiple of `gpus_per_node`, so that an engine fits within one node or fills
    whole nodes.
    """
    for size in range(2, model.num_experts + model.redundant_experts + 1):
        if spreads_experts(model, size) and (gpus_per_node % size == 0 or size % gpus_per_node == 0):
            yield size


def wide_sizes(gpus_per_node: int, num_nodes: int) -> list[int]:
    """Return the GPU counts of the multi-node replicas that the planner may try."""
    return [gpus_per_node * nodes for nodes in (2, 4, 8) if nodes <= num_nodes]


def block_tokens(model: Model, tp: int, block_size: int) -> int:
    """Return the KV cache block size, in tokens, that vLLM uses if asked for `block_size`.

    For a model with recurrent layers, vLLM 0.26 to 0.36 enlarges blocks until one layer's block can store a
    recurrent state (`_align_hybrid_block_size`).
    """
    mixers = [layer.mixer for layer, _ in model.kinds if layer.mixer.has_own_cache]
    rank_tp = model.rank_tp(tp)
    state_bytes = max(each.recurrent_bytes(rank_tp) for each in mixers)
    token_bytes = max(each.kv_bytes(rank_tp, DTYPE_BYTES[model.kv_dtype]) for each in mixers)
    return block_size * max(1, -(-state_bytes // (block_size * token_bytes)))
