"""Gives the simulator, the planner and the policies the KV cache that a real job's engines are started with."""

from typing import Final

from libra.config._executor.engines import EnginesConfig
from libra.config._launchers import abilities_of
from libra.config._reading.origin import DEFAULT
from libra.config.document import Document
from libra.config.job._executor_block import executor_settings
from libra.config.job.priced_model import price_warnings
from libra.config.job.trainer_spec import is_real_job
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError

CPU_KV_BYTES: Final = 2**28
"""The default of a CPU engine. vLLM's own is a share of all memory, which several engines cannot all have."""
_PRICED: Final = "cost.rollout.kv_cache_bytes"
_REAL: Final = "executor.engines.kv_cache_memory_bytes"


def with_real_kv_cache(document: Document, *, runs: bool) -> Document:
    """The document with `cost.rollout.kv_cache_bytes` set from the engines' settings. Raises UserError.

    runs: the executor reads it. Otherwise a stored configuration stays as it is, because a replay needs that.
    """
    if not is_real_job(document) or (document.stored and not runs):
        return document
    executor = executor_settings(document)
    size, origin = executor.engines.kv_cache_memory_bytes, origin_at(document, _REAL)
    starts_engines = abilities_of(executor.launcher).starts_engines
    if size is None and starts_engines and value_at(document, "hardware_config") == "CPU":
        size, origin = CPU_KV_BYTES, DEFAULT
    if size is None or not _knows_bytes_per_token(document, executor.engines):
        return document
    if executor.engines.dtype == "float32":
        size = -(-size // 2)
    if (given := value_at(document, _PRICED)) not in (None, size):
        raise UserError(
            f"{given}, but in a real job it follows from {_REAL}, which makes it {size}; leave it out",
            place=origin_at(document, _PRICED),
            key=_PRICED,
        )
    document = document.copy()
    document.replace(_PRICED, size, origin)
    return document


def _knows_bytes_per_token(document: Document, engines: EnginesConfig) -> bool:
    """Not where another model is priced than runs, nor with a KV data type of its own."""
    if "kv-cache-dtype" in " ".join(engines.extra_args).replace("_", "-"):
        return False
    return value_at(document, "model_arch_config") is not None and not price_warnings(document)
