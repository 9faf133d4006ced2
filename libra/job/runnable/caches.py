"""Early checks of vLLM's KV cache and shared memory requirements.

vLLM would report these problems only after loading and compiling the model. A requirement that no engine
could meet is an error. One that fails only by the cost model's estimate is a warning.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from libra.config.engine_layouts import block_tokens
from libra.config.executor.engines import EnginesConfig
from libra.config.schema import EngineConfig, ExperimentConfig
from libra.core.errors import UserError
from libra.core.layouts import layout_name
from libra.cost.hardware import GIB, Model, find_gpu
from libra.cost.serving.kv_cache import CacheGroups
from libra.job.runnable.vllm import Installed

_CONTEXT_GIB: Final = 0.25
"""A lower bound on the GPU memory that a CUDA context uses.

vLLM's `request_memory` compares the requested fraction with the memory that is free once CUDA has started.
"""
_ENGINE_QUEUES_MIB: Final = 184
_WORKER_QUEUE_MIB: Final = 240
"""The /dev/shm space that a multi-worker engine maps per worker (vLLM's `shm_broadcast.py`)."""


def check_caches(
    experiment: ExperimentConfig, engines: EnginesConfig, model: Model, shares: Iterable[tuple[int, float]]
) -> list[str]:
    """Check that each GPU engine would have enough KV cache to start, and return warnings.

    Args:
        shares: The TP size and GPU memory fraction of each engine.

    Raises:
        UserError: If an engine certainly could not start.
    """
    gpu, warnings = find_gpu(experiment.hardware_config), list[str]()
    for tp, share in sorted(set(shares)):
        if (1 - share) * gpu.memory_gib < _CONTEXT_GIB:
            raise UserError(
                f"{share:g}, but vLLM refuses more than is free once CUDA has started; set it to 0.95 or less",
                key="heterogeneous_rollout.gpu_memory_utilization",
            )
        most_bytes = engines.kv_cache_memory_bytes or share * gpu.memory_gib * GIB - model.served_bytes(tp)
        likely_bytes = engines.kv_cache_memory_bytes or most_bytes - gpu.engine_workspace_gib * GIB
        if not (problem := _shortage(experiment, model, tp, likely_bytes)):
            continue
        # The user's arguments may resize the cache or disable CUDA graphs, and sliding windows need less than
        # modeled.
        is_known = not (engines.extra_args or any(layer.mixer.window for layer in model.layers))
        if is_known and _shortage(experiment, model, tp, most_bytes):
            raise UserError(problem)
        warnings.append(problem)
    return warnings


def _shortage(experiment: ExperimentConfig, model: Model, tp: int, cache_bytes: float) -> str:
    rollout = experiment.heterogeneous_rollout
    dp = model.dp_of(tp)
    tokens = max(0, int(cache_bytes / dp - model.state_bytes(tp)) // model.kv_bytes_per_token(tp))
    engine = f"{'a rank of ' * (dp > 1)}an engine of {layout_name(tp, dp)}"
    if tokens < rollout.max_model_len:
        return (
            f"heterogeneous_rollout.max_model_len: {rollout.max_model_len:,}, but the cache of {engine} "
            f"holds about {tokens:,} tokens, and vLLM needs room for one whole sequence; lower it, or use a larger tp"
        )
    blocks = state_blocks(model, tp, cache_bytes, rollout.engine)
    if blocks is not None and blocks < rollout.engine.max_num_seqs:
        return (
            f"heterogeneous_rollout.engine.max_num_seqs: {rollout.engine.max_num_seqs}, but vLLM needs a cache block "
            f"for each sequence of a model with recurrent layers, and {engine} has about {blocks}; set "
            f"it to {max(1, blocks // 2)}, or use a larger tp"
        )
    return ""


def check_shared_memory(installed: Installed, sizes: Sequence[int], node: str, free_mib: float) -> list[str]:
    """Return a warning if a node's /dev/shm is too small for engines of the given TP sizes.

    A shortage is usually harmless, because vLLM's message queues are sparse files that seldom fill up. Raises
    UserError if vLLM itself would not start with so little space.
    """
    mapped_mib = sum(_ENGINE_QUEUES_MIB + tp * _WORKER_QUEUE_MIB for tp in sizes if tp > 1)
    if free_mib >= mapped_mib:
        return []
    found = (
        f"/dev/shm of {node} has {free_mib:,.0f} MiB free, and its engines of TP above 1 map {mapped_mib:,} MiB; "
        f"enlarge it (in Docker, --shm-size={-(-mapped_mib // 1024)}g), or use tp 1"
    )
    if installed.checks_shared_memory and free_mib <= _WORKER_QUEUE_MIB:
        raise UserError(found)
    return [found]


def state_blocks(model: Model, tp: int, cache_bytes: float, engine: EngineConfig) -> int | None:
    """Return how many cache blocks a rank has for a model with recurrent layers.

    With CUDA graphs, vLLM does not start such a model unless it has at least `max_num_seqs` blocks. For other
    models or in eager mode, there is no such limit, and the result is None. The count follows vLLM's
    `_align_hybrid_block_size` and `_get_kv_cache_groups_uniform_page_size` (0.26 to 0.36).

    Args:
        cache_bytes: The cache size per GPU.
    """
    if engine.enforce_eager or not any(
        layer.mixer.recurrent_bytes(model.rank_tp(tp)) for layer, _ in model.kinds
    ):
        return None
    if engine.num_gpu_blocks_override:
        return engine.num_gpu_blocks_override
    block_bytes = block_tokens(model, tp, engine.block_size) * CacheGroups(model, tp).block_token_bytes
    return max(0, int(cache_bytes // block_bytes))
