"""Parses an engine's Prometheus metrics, including the KV cache capacity that scheduling policies use."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from libra.cost.serving.kv_cache import CacheGroups, KvCache

_FIELDS = {
    "num_running": "vllm:num_requests_running",
    "num_waiting": "vllm:num_requests_waiting",
    "kv_used_fraction": "vllm:kv_cache_usage_perc",
    "num_preemptions": "vllm:num_preemptions_total",
    "prefix_queries": "vllm:prefix_cache_queries_total",
    "prefix_hits": "vllm:prefix_cache_hits_total",
    "prompt_tokens": "vllm:prompt_tokens_total",
    "generation_tokens": "vllm:generation_tokens_total",
    "num_drafts": "vllm:spec_decode_num_drafts_total",
    "drafted_tokens": "vllm:spec_decode_num_draft_tokens_total",
    "accepted_tokens": "vllm:spec_decode_num_accepted_tokens_total",
}
_BY_POSITION = "vllm:spec_decode_num_accepted_tokens_per_pos_total"


class CacheReport(NamedTuple):
    """An engine's KV cache size as reported in `vllm:cache_config_info`, summed over data-parallel ranks.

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
        """Return the KV cache capacity that scheduling policies should assume.

        Args:
            groups: The model's KV cache groups (layers by attention type), if known. The engine's report wins if it
                disagrees with them, as when vLLM's hybrid cache manager is off.
        """
        pool_tokens = self.num_blocks * self.block_size
        # Without groups, the two sizes differ only by rounding each sequence up to whole blocks.
        if self.size_tokens and 0 <= pool_tokens - self.size_tokens <= self.max_concurrency * self.block_size:
            return KvCache(pool_tokens)
        if groups is None or groups.is_plain:
            return KvCache(min(pool_tokens, self.size_tokens or pool_tokens))
        return groups.of_blocks(self.num_blocks, self.block_size, num_draft_tokens)


@dataclass(frozen=True, slots=True)
class EngineMetrics:
    """An engine's current gauges and its counters since startup.

    Gauges keep their last value while the engine is paused. `kv_used_fraction` is between 0 and 1.
    `prefix_queries` and `prefix_hits` count tokens. The draft and acceptance counters describe speculative
    decoding.
    """

    num_running: int
    num_waiting: int
    kv_used_fraction: float
    num_preemptions: int
    prefix_queries: int
    prefix_hits: int
    prompt_tokens: int
    generation_tokens: int
    num_drafts: int = 0
    drafted_tokens: int = 0
    accepted_tokens: int = 0
    accepted_by_position: tuple[int, ...] = ()


def read_metrics(text: str) -> EngineMetrics:
    """Parse vLLM's Prometheus metrics, summing over ranks but averaging KV usage. Missing metrics are 0."""
    totals = {name: 0.0 for name in _FIELDS.values()}
    by_position: dict[str, int] = {}
    for sample in _samples(text, *totals, _BY_POSITION):
        if sample.name == _BY_POSITION:
            position = sample.labels.get("position", "")
            by_position[position] = by_position.get(position, 0) + int(sample.value)
        else:
            totals[sample.name] += sample.value
    values = {field: totals[name] for field, name in _FIELDS.items()}
    fraction = values.pop("kv_used_fraction") / read_num_ranks(text)
    return EngineMetrics(
        kv_used_fraction=fraction,
        accepted_by_position=tuple(by_position.get(str(each), 0) for each in range(len(by_position))),
        **{field: int(value) for field, value in values.items()},
    )


def read_num_ranks(text: str) -> int:
    """Return the number of data-parallel ranks in a Prometheus metrics page."""
    return max(1, sum(1 for _ in _samples(text, _FIELDS["kv_used_fraction"])))


def read_cache(text: str) -> CacheReport | None:
    """Return the KV cache size from a Prometheus metrics page, or None if it is not reported."""
    for sample in _samples(text, "vllm:cache_config_info"):
        labels, num_ranks = sample.labels, read_num_ranks(text)
        with suppress(KeyError, ValueError):
            pool = int(labels["num_gpu_blocks"]), int(labels["block_size"])
            # vLLM sums the blocks over the ranks, but not these two.
            with suppress(KeyError, ValueError):
                size_tokens = int(labels["kv_cache_size_tokens"])
                num_seqs = float(labels["kv_cache_max_concurrency"])
                return CacheReport(*pool, num_ranks * size_tokens, num_ranks * num_seqs)
            return CacheReport(*pool)
    return None


def _samples(text: str, *names: str) -> Iterator[Sample]:
    """Yield the well-formed samples of the named Prometheus metrics.

    Other lines are skipped, because parsing hundreds of histogram lines would stall the driver's event loop.
    """
    for line in text.splitlines():
        if line.startswith(names):
            with suppress(ValueError, IndexError):
                for family in text_string_to_metric_families(line):
                    yield from (sample for sample in family.samples if sample.name in names)
