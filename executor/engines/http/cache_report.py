"""The KV cache that a vLLM engine reports, and the capacity that policies get from it."""

from typing import NamedTuple

from libra.cost.serving.kv_cache import CacheGroups, KvCache


class CacheReport(NamedTuple):
    """The labels of `vllm:cache_config_info`, summed over data-parallel ranks.

    Attributes:
        size_tokens: vLLM's own estimate of the context that fits, or 0 if it reports none. It assumes
            sequences of `max_model_len` that are all in their prefill, so it is far too low with a sliding window.
        max_concurrency: The number of such sequences.
    """

    num_blocks: int
    block_size: int
    size_tokens: int = 0
    max_concurrency: float = 0.0

    def cache(self, groups: CacheGroups | None, num_draft_tokens: int = 0) -> KvCache:
        """Return the cache's size for policies.

        Args:
            groups: The cache groups of the job's model, if that is known. The engine's report prevails where
                the two disagree, as when vLLM's hybrid cache manager is off.
        """
        pool_tokens = self.num_blocks * self.block_size
        # Without groups, the two sizes differ only by rounding each sequence up to whole blocks.
        if self.size_tokens and 0 <= pool_tokens - self.size_tokens <= self.max_concurrency * self.block_size:
            return KvCache(pool_tokens)
        if groups is None or groups.is_plain:
            return KvCache(min(pool_tokens, self.size_tokens or pool_tokens))
        return groups.of_blocks(self.num_blocks, self.block_size, num_draft_tokens)
