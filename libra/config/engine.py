"""The section `heterogeneous_rollout.engine` of an experiment."""

from dataclasses import dataclass
from typing import Final, Literal

from libra.config.validate import at_least

MAX_NUM_SEQS: Final = 65_536
"""Cost tables hold an entry for each batch size up to `max_num_seqs`; engines run hundreds of sequences."""


@dataclass(frozen=True, slots=True)
class EngineConfig:
    """Scheduler settings of the serving engines, with the names and defaults of vLLM.

    scheduling_policy: `priority` serves the turns of lowest `SubmitTurn.priority` first; it takes a router that sets
    priorities. enforce_eager: no CUDA graphs; every step is launched kernel by kernel.
    kv_transfer: `copy` lets a policy copy a trajectory's KV to another replica (`MigrateTrajectory`); with `none`
    that is refused, and a trajectory that changes its replica has its prefix computed again.
    max_num_seqs, max_num_batched_tokens: limits of one engine step. block_size: tokens of a KV block.
    enable_prefix_caching: reuse the blocks of a known prefix. kv_watermark_fraction: share of the blocks that
    admitting a turn must leave free. keep_prefix_cache_on_load: cached blocks outlive a load of weights.
    """

    max_num_seqs: int = 256
    max_num_batched_tokens: int = 2048
    block_size: int = 16
    enable_prefix_caching: bool = True
    scheduling_policy: Literal["fcfs", "priority"] = "fcfs"
    kv_watermark_fraction: float = 0.0
    keep_prefix_cache_on_load: bool = False
    enforce_eager: bool = False
    kv_transfer: Literal["none", "copy"] = "none"

    def __post_init__(self) -> None:
        at_least(self, 1, "max_num_seqs", "max_num_batched_tokens", "block_size")
        if self.max_num_seqs > MAX_NUM_SEQS:
            raise ValueError(f"max_num_seqs must be at most {MAX_NUM_SEQS}, not {self.max_num_seqs}")
        if self.max_num_batched_tokens < self.max_num_seqs:
            raise ValueError("max_num_batched_tokens must be at least max_num_seqs")
        if not 0 <= self.kv_watermark_fraction < 1:
            raise ValueError("kv_watermark_fraction must lie in [0, 1)")
        if self.kv_transfer != "none" and not self.enable_prefix_caching:
            raise ValueError("kv_transfer copies between prefix caches; set enable_prefix_caching or none")
