"""The rules of engines with data-parallel attention, and the size of the blocks in which engines cache."""

from collections.abc import Iterator

from libra.core.errors import UserError
from libra.cost.hardware import DTYPE_BYTES, Model

_MOST_NAMED = 10


def require_dp(model: Model, tp: int, dp: int, gpus_per_node: int) -> None:
    """Raise UserError unless an engine of `dp` ranks with `tp` GPUs each can spread the model's experts evenly."""
    if dp == 1:
        return
    if not model.num_experts:
        raise UserError(
            f"dp {dp} needs a mixture of experts, and {model.name} is dense, so only dp 1 works; for {dp} "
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
        f"{', '.join(['1', *ranks[:_MOST_NAMED]])}"
    )


def spreads_experts(model: Model, num_gpus: int) -> bool:
    """Return whether each of so many GPUs can hold as many whole experts as the others."""
    return model.num_experts > 0 and (model.num_experts + model.redundant_experts) % num_gpus == 0


def spread_sizes(model: Model, gpus_per_node: int) -> Iterator[int]:
    """Yield the sizes of engines, within a node or on whole ones, that can spread the model's experts."""
    for size in range(2, model.num_experts + model.redundant_experts + 1):
        if spreads_experts(model, size) and (gpus_per_node % size == 0 or size % gpus_per_node == 0):
            yield size


def wide_sizes(gpus_per_node: int, num_nodes: int) -> list[int]:
    """Return the sizes of replicas over several nodes that a plan may try."""
    return [gpus_per_node * nodes for nodes in (2, 4, 8) if nodes <= num_nodes]


def block_tokens(model: Model, tp: int, block_size: int) -> int:
    """Return the tokens of a cache block in an engine of `tp` GPUs that was asked for blocks of `block_size`.

    vLLM enlarges them until a block of one layer's keys and values could hold a recurrent layer's state instead
    (`_align_hybrid_block_size`, 0.26 to 0.36).
    """
    mixers = [layer.mixer for layer, _ in model.kinds if layer.mixer.has_own_cache]
    rank_tp = model.rank_tp(tp)
    state_bytes = max(each.recurrent_bytes(rank_tp) for each in mixers)
    token_bytes = max(each.kv_bytes(rank_tp, DTYPE_BYTES[model.kv_dtype]) for each in mixers)
    return block_size * max(1, -(-state_bytes // (block_size * token_bytes)))
