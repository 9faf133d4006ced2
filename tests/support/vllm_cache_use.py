"""Ask vLLM how much of its cache one decoding sequence holds: `python -m tests.support.vllm_cache_use`.

It prints JSON: for each case, the labels that the engine would report, and the used fraction at each context.
"""

import json
from unittest import mock

from libra.cost.hardware import catalogue

CASES = [
    *(("gemma-3-4b", 1), ("gemma-3-12b", 2), ("gemma-3-27b", 4), ("gemma-4-26B-A4B", 1), ("gpt-oss-20b", 1)),
    *(("Qwen3.5-4B", 1), ("Qwen3.5-27B", 2), ("Qwen3.5-35B-A3B", 4)),
]
CACHE_BYTES = 20 * 2**30
_CONTEXTS = (200, 600, 1100, 3000, 10_000, 30_000)
_LONGEST = 32_768
_CHUNK_TOKENS = 2048


def windowed_layers(keys, tp):
    import torch
    from vllm.config import CacheConfig, VllmConfig
    from vllm.platforms.cpu import CpuPlatform
    from vllm.v1.kv_cache_interface import FullAttentionSpec, SlidingWindowSpec

    with mock.patch.object(CpuPlatform, "check_and_update_config"):
        config = VllmConfig(cache_config=CacheConfig(block_size=16))
    config.model_config = mock.MagicMock()

    def sizes(heads, width):
        return {
            "block_size": 16,
            "num_kv_heads": max(1, heads // tp),
            "head_size": width,
            "dtype": torch.bfloat16,
        }

    heads, width = keys["num_key_value_heads"], keys["head_dim"]
    sliding = SlidingWindowSpec(**sizes(heads, width), sliding_window=keys["sliding_window"])
    full = FullAttentionSpec(
        **sizes(keys.get("num_global_key_value_heads", heads), keys.get("global_head_dim", width))
    )
    period = 2 if keys["model_type"] == "gpt_oss" else 6
    numbers = range(keys["num_hidden_layers"])
    return config, {f"layers.{each}": sliding if (each + 1) % period else full for each in numbers}


def used_fraction(manager, context, block_size, hash_size):
    """Prefill a prompt in chunks of whole blocks, as the scheduler does, and decode its last 40 tokens."""
    from vllm.sampling_params import SamplingParams
    from vllm.utils.hashing import sha256
    from vllm.v1.core.kv_cache_utils import get_request_block_hasher
    from vllm.v1.request import Request

    hasher = get_request_block_hasher(hash_size, sha256)
    request = Request(str(context), [context] * (context - 40), SamplingParams(), None, block_hasher=hasher)
    while request.num_computed_tokens < context:
        if request.num_computed_tokens == request.num_tokens:
            request.append_output_token_ids(1)
        count = min(
            request.num_tokens - request.num_computed_tokens, _CHUNK_TOKENS // block_size * block_size
        )
        manager.new_step_starts()
        assert manager.allocate_slots(request, count) is not None
        request.num_computed_tokens += count
    used = manager.usage
    manager.free(request)
    return used


def measure(name, tp):
    from dataclasses import replace

    from vllm.utils.hashing import sha256
    from vllm.v1.core import kv_cache_utils as utils
    from vllm.v1.core.kv_cache_manager import KVCacheManager

    from tests.support.vllm_rules import recurrent_layers

    keys = catalogue("models")[name]["config"]
    config, specs = (windowed_layers if "sliding_window" in keys else recurrent_layers)(keys, tp)
    cache, config.model_config.max_model_len = config.cache_config, _LONGEST
    # With prefix caching, vLLM keeps recurrent states at the ends of blocks.
    cache.mamba_cache_mode, cache.kv_cache_layout = "align", "LBNHC"
    aligned = {"block_size": cache.block_size, "mamba_cache_mode": "align"}
    specs = {
        key: replace(each, **aligned) if hasattr(each, "shapes") else each for key, each in specs.items()
    }
    pool = utils.get_kv_cache_config_from_groups(
        config, utils.get_kv_cache_groups(config, specs), CACHE_BYTES
    )
    size_tokens, num_seqs = utils.get_kv_cache_capacity(config, pool)
    cache.block_size = min(each.kv_cache_spec.block_size for each in pool.kv_cache_groups)
    sizes = utils.resolve_kv_cache_block_sizes(pool, config)
    utils.init_none_hash(sha256)
    manager = KVCacheManager(pool, _LONGEST, *sizes, max_in_flight_tokens=_CHUNK_TOKENS)
    labels = {
        "num_gpu_blocks": pool.num_blocks,
        "block_size": cache.block_size,
        "kv_cache_size_tokens": size_tokens,
        "kv_cache_max_concurrency": num_seqs,
    }
    return {"labels": labels, "used": {each: used_fraction(manager, each, *sizes) for each in _CONTEXTS}}


if __name__ == "__main__":
    import vllm.platforms
    from vllm.platforms.cpu import CpuPlatform

    vllm.platforms._current_platform = CpuPlatform()
    print("FOUND", json.dumps({f"{name} {tp}": measure(name, tp) for name, tp in CASES}))
