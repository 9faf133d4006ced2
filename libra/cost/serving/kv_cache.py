"""The KV cache size that scheduling policies see, including for models with sliding windows or recurrent layers.

vLLM divides such a model's layers into groups of equal size, and every group draws its own blocks from one
pool. The pool's blocks times the block size therefore overstates the context that fits. The rules here follow
vLLM's `_get_kv_cache_groups_uniform_page_size` (0.26 to 0.36).
"""

from collections import Counter
from typing import Final, NamedTuple

from libra.cost.hardware import DTYPE_BYTES, Model

_MAX_PADDING_RATIO: Final = 1.5
"""The layer count ratio below which vLLM pads the rarer layer type up to the count of the other."""


class KvCache(NamedTuple):
    """A KV cache's capacity in tokens, with the recurrent state and sliding window that set a sequence's use."""

    capacity_tokens: int
    state_tokens: int = 0
    window_tokens: int = 0
    window_fraction: float = 0.0

    def as_simulated(self) -> tuple[int, int]:
        """Return the capacity and each sequence's fixed use in a simulated engine's tokens, assuming full windows."""
        kept = 1 - self.window_fraction
        if not kept:
            return self.capacity_tokens, self.state_tokens
        fixed_tokens = self.state_tokens + self.window_fraction * self.window_tokens
        return round(self.capacity_tokens / kept), round(fixed_tokens / kept)


class _LayerType(NamedTuple):
    """A kind of layer, as vLLM groups layers for KV caching. `token_bytes` is 0 for a recurrent layer."""

    window: int
    token_bytes: int


class CacheGroups:
    """The equal-sized groups into which vLLM divides a model's layers to allocate KV cache blocks, on `tp` GPUs.

    Attributes:
        num_layers: The number of layers in each group, including padding.
        block_token_bytes: The bytes of one KV cache block on one GPU, divided by the block size.
    """

    def __init__(self, model: Model, tp: int) -> None:
        self._model, self._tp = model, tp
        counts = Counter[_LayerType]()
        for layer, count in model.kinds:
            if (mixer := layer.mixer).kind != "none" and mixer.has_own_cache:
                token_bytes = mixer.kv_bytes(model.rank_tp(tp), DTYPE_BYTES[model.kv_dtype])
                counts[_LayerType(0 if mixer.is_sparse else mixer.window, token_bytes)] += count
        most, fewest = max(counts.values()), min(counts.values())
        self.num_layers = most if most < _MAX_PADDING_RATIO * fewest else fewest
        self.block_token_bytes = self.num_layers * max(each.token_bytes for each in counts)
        self._num_groups = {each: -(-count // self.num_layers) for each, count in counts.items()}

    @property
    def is_plain(self) -> bool:
        """Whether every layer caches the whole context, with no sliding window or recurrent state."""
        return all(each.token_bytes and not each.window for each in self._num_groups)

    def of_blocks(self, num_blocks: int, block_size: int, num_draft_tokens: int = 0) -> KvCache:
        """Return the usable KV cache of a vLLM engine that reports `num_blocks` blocks of `block_size` tokens.

        Args:
            num_draft_tokens: The longest speculative draft. A recurrent layer keeps an extra state per draft token.
        """
        if self.is_plain:
            return KvCache(num_blocks * block_size)
        return self._cache(num_blocks * block_size * self.block_token_bytes, block_size, 1 + num_draft_tokens)

    def of_simulated(self, pool_tokens: int, block_size: int) -> KvCache:
        """Return the usable KV cache of a simulated engine: `pool_tokens` tokens of `Model.kv_bytes_per_token`."""
        model, tp = self._model, self._tp
        # A simulated engine keeps the whole context in the layers with a long window.
        if not model.state_bytes(tp):
            return KvCache(pool_tokens)
        return self._cache(pool_tokens * model.kv_bytes_per_token(tp) * model.dp_of(tp), block_size, 1)

    def _cache(self, pool_bytes: int, block_size: int, num_states: int) -> KvCache:
        by_type = {
            each: count * self.num_layers * each.token_bytes for each, count in self._num_groups.items()
        }
        token_bytes = sum(by_type.values())
        num_recurrent = sum(count for each, count in self._num_groups.items() if not each.token_bytes)
        state_bytes = num_states * num_recurrent * block_size * self.block_token_bytes
        # Beside recurrent layers, a block has hundreds of tokens, and a sequence's last one is half empty.
        unused_tokens = block_size // 2 if num_recurrent else 0
        return KvCache(
            capacity_tokens=pool_bytes // token_bytes,
            state_tokens=state_bytes // token_bytes + unused_tokens,
            window_tokens=max(each.window for each in by_type),
            window_fraction=sum(size for each, size in by_type.items() if each.window) / token_bytes,
        )
