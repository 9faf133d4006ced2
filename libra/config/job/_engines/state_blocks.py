"""Count the cache blocks that vLLM gives a model with recurrent layers.

With CUDA graphs, vLLM refuses such a model unless it has a block for each of `max_num_seqs` sequences. The count
follows its `_align_hybrid_block_size` and `_get_kv_cache_groups_uniform_page_size` (0.26 to 0.36).
"""

from collections import Counter
from typing import Final

from libra.config._engine_layouts import block_tokens
from libra.config.schema import EngineConfig
from libra.cost.hardware import DTYPE_BYTES, Model

_PADDED_UP_TO: Final = 1.5
"""vLLM pads the rarer kind of layer to the count of the other if that is less than so many times as large."""


def state_blocks(model: Model, tp: int, cache_bytes: float, engine: EngineConfig) -> int | None:
    """Return a rank's blocks in so many bytes of cache on each GPU, or None where vLLM does not limit sequences."""
    rank_tp = model.rank_tp(tp)
    mixers = [each.mixer for each in model.layers if each.mixer.kind != "none" and each.mixer.has_own_cache]
    state_bytes = max((each.recurrent_bytes(rank_tp) for each in mixers), default=0)
    if engine.enforce_eager or not state_bytes:
        return None
    if engine.num_gpu_blocks_override:
        return engine.num_gpu_blocks_override
    # A page holds one layer's state, or its keys and values for a multiple of `block_size` tokens.
    token_bytes = max(each.kv_bytes(rank_tp, DTYPE_BYTES[model.kv_dtype]) for each in mixers)
    page_bytes = block_tokens(model, tp, engine.block_size) * token_bytes
    counts = Counter((each.kind, each.window) for each in mixers).values()
    pages = max(counts) if max(counts) < _PADDED_UP_TO * min(counts) else min(counts)
    return max(0, int(cache_bytes // (pages * page_bytes)))
