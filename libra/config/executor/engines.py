"""The `executor.engines` config section: serving engine settings that apply to real runs."""

import sys
from dataclasses import dataclass
from typing import Literal

from libra.core.errors import UserError
from libra.system.ports import parse_ports


@dataclass(frozen=True, slots=True)
class EnginesConfig:
    """How engines are launched and monitored."""

    python: str = sys.executable or ""
    """Python interpreter that has vLLM installed."""
    host: str = "127.0.0.1"
    """Address on which engines listen."""
    ports: str = "18100-18199"
    """Ports that the run may use, as a range or a comma-separated list."""
    dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """Data type of weights and activations. `auto` uses the model's type, but half precision for a float32 model."""
    kv_cache_memory_bytes: int | None = None
    """KV cache size per GPU or CPU engine; null uses `gpu_memory_utilization`, or 256 MiB on a CPU."""
    startup_timeout_s: float = 300.0
    """Time allowed for an engine or the trainer to start. If it is not set, the run adds 20 s per GiB of
    weights to the default, and another 300 s on GPUs.
    """
    health_period_s: float = 2.0
    """Interval between health checks."""
    request_timeout_s: float | None = None
    """Time limit of one generation request, including queueing; null means no limit. After a timeout, the
    turn continues in a new request.
    """
    stop_grace_s: float = 10.0
    """Time between SIGTERM and SIGKILL."""
    extra_args: tuple[str, ...] = ()
    """Extra vLLM arguments; they may not repeat flags that Libra sets."""
    endpoints: tuple[str, ...] = ()
    """URLs of external engines for `launcher: static`, one per replica and in the same order."""
    lost_after_failures: int = 3
    """Number of consecutive failed health checks or short probe requests after which an engine is considered lost."""
    stream_interval_tokens: int = 16
    """Tokens per stream message after the first; unsent tokens are lost if the engine dies."""
    omp_threads: int = 1
    """OpenMP threads per worker process on a CPU. If it is not set, colocated engines with TP 1 share all cores."""
    tool_call_parser: str = ""
    """Name of a vLLM tool call parser, such as `hermes`; the fallback is Libra's own text parser."""
    api_key_variable: str = ""
    """Name of the environment variable that contains the API key for the `endpoints`."""
    sleeping_gib: float | None = None
    """Memory that a sleeping engine still occupies on each GPU, which is reserved on shared GPUs. Null assumes
    2 GiB for an engine on one GPU, and 7 GiB for a larger one.
    """
    transport: Literal["batched", "stock"] = "batched"
    """How the engines that Libra launches stream tokens. `batched` uses Libra's own route in vLLM's server.
    `stock` uses vLLM's route, which takes several times as much CPU.
    """
    silence_timeout_s: float = 600.0
    """Time after which an engine that has requests but produces no tokens is considered lost."""

    def __post_init__(self) -> None:
        for name in ("startup_timeout_s", "health_period_s", "request_timeout_s", "silence_timeout_s"):
            if getattr(self, name) is not None and getattr(self, name) <= 0:
                raise ValueError(f"{name} must be above 0, got {getattr(self, name)}")
        for name in ("lost_after_failures", "stream_interval_tokens", "omp_threads"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        for name in ("stop_grace_s", "sleeping_gib"):
            if (getattr(self, name) or 0) < 0:
                raise ValueError(f"{name} must not be negative, got {getattr(self, name)}")
        if self.kv_cache_memory_bytes is not None and self.kv_cache_memory_bytes < 1:
            raise ValueError(f"kv_cache_memory_bytes must be at least 1, got {self.kv_cache_memory_bytes}")
        if self.api_key_variable and not self.api_key_variable.isidentifier():
            raise ValueError(
                "api_key_variable must be the name of an environment variable, not the key itself"
            )
        for endpoint in self.endpoints:
            if not endpoint.startswith(("http://", "https://")):
                raise ValueError(f"endpoints: {endpoint!r} must begin with http:// or https://")
        known = [endpoint.rstrip("/").lower() for endpoint in self.endpoints]
        for i, endpoint in enumerate(known):
            if endpoint in known[:i]:
                raise ValueError(f"endpoints: {endpoint} is listed twice; give each replica its own engine")
        try:
            parse_ports(self.ports)
        except UserError as error:
            raise ValueError(str(error)) from None
