"""Changes vLLM's defaults where they rely on its compiler, or on the memory of a GPU."""

import sys


def install():
    config = sys.modules["vllm.config.vllm"]
    defaults = config.OPTIMIZATION_LEVEL_02["compilation_config"]
    defaults["cudagraph_mode"] = config.CUDAGraphMode.FULL_DECODE_ONLY  # Otherwise it would capture no graph.
    defaults["pass_config"]["fuse_allreduce_rms"] = False  # Choosing it starts CUDA, which forbids forks.
    if hasattr(config.VllmConfig, "_resolve_extensible_kv_cache"):
        config.VllmConfig._resolve_extensible_kv_cache = _with_fixed_cache


def _with_fixed_cache(self):
    """A cache that grows into all free memory would take the host's."""
    self.cache_config.enable_extensible_kv_cache = False
