"""The sections of a job's spec. Each declares the keys that derivation reads or sets."""

from dataclasses import dataclass
from typing import Any

from libra.config.executor.block import EvaluationConfig, ExecutorConfig, WeightSyncConfig
from libra.config.executor.engines import EnginesConfig
from libra.config.executor.overlong import OverlongConfig
from libra.config.executor.sampling import SamplingConfig
from libra.config.executor.trainer import GrpoConfig, TrainerConfig
from libra.config.schema import (
    ClusterConfig,
    EngineConfig,
    ExperimentConfig,
    HeterogeneousRolloutConfig,
    InstanceConfig,
    PoliciesConfig,
    check_counts,
)
from libra.config.validate import at_least
from libra.cost.config import CostConfig
from libra.cost.lora import LoraConfig
from libra.cost.serving.sources import RolloutCostConfig
from libra.cost.serving.speculation import SpeculationConfig
from libra.cost.sync import SyncCostConfig
from libra.cost.training.layout_search import TrainerLayoutConfig, TrainerOptimizerConfig
from libra.cost.training.step_time import ComputeConfig, TrainCostConfig
from libra.job.spec.section import Section
from libra.planner.config import PlannerConfig
from libra.workloads.opening import WorkloadConfig


@dataclass(frozen=True, slots=True)
class InstanceSpec:
    """An entry of `heterogeneous_rollout.instances`, whose count may depend on the free GPUs."""

    tp: int
    count: int | None = None
    dp: int = 1
    max_count: int | None = None

    def __post_init__(self) -> None:
        at_least(self, 1, "tp", "count", "dp", "max_count")
        if self.count and self.max_count:
            raise ValueError("has both count and max_count; give one of them")

    def counted(self, count: int = 0) -> InstanceConfig:
        """Return the entry with `count` replicas, or else with its own count."""
        return InstanceConfig(self.tp, count or self.count or 1, self.dp)


class ClusterSpec(Section[ClusterConfig]):
    """The `cluster` section."""

    num_nodes: int | None
    gpus_per_node: int | None


class EngineSpec(Section[EngineConfig]):
    """The `heterogeneous_rollout.engine` section."""

    max_num_seqs: int | None
    block_size: int | None
    speculation: SpeculationConfig | None


class RolloutSpec(Section[HeterogeneousRolloutConfig], wider={"instances": tuple[InstanceSpec, ...]}):
    """The `heterogeneous_rollout` section."""

    instances: tuple[InstanceSpec, ...] | tuple[InstanceConfig, ...] | None
    max_model_len: int | None
    engine: EngineSpec
    scheduling: dict[str, Any] | None


class OptimizerSpec(Section[TrainerOptimizerConfig]):
    """The `trainer.optimizer` section."""

    optimizer_cpu_offload: bool | None
    optimizer_offload_fraction: float | None


class TrainerSpec(Section[TrainerLayoutConfig]):
    """The `trainer` section."""

    train_tp_size: int | None
    train_pp_size: int | None
    train_cp_size: int | None
    train_dp_size: int | None
    micro_batch_tokens: int | None
    logits_chunk_tokens: int | None
    recompute: str | None
    recompute_layers: int | None
    fsdp: bool | None
    share_prompts: bool | None
    lora: LoraConfig | None
    reference_model: bool | None
    optimizer: OptimizerSpec
    dtype: str | None
    mini_batches: int | None
    implementation: str | None
    plan_memory: bool | None
    memory_plan_version: int | None


class PlannerSpec(Section[PlannerConfig]):
    """The `global_resource_planner` section."""

    enabled: bool | None
    elastic_hybrid_planning_enabled: bool | None
    decouple_communication_domains: bool | None
    fixed_train_gpus: int | None
    force_train_gpus: int | None
    runtime_training_pool_target_gpus: int | None
    micro_batch_tokens: tuple[int, ...] | None


class PoliciesSpec(Section[PoliciesConfig]):
    """The `policies` section."""

    admission: dict[str, Any] | None
    planning: dict[str, Any] | None


class RolloutCostSpec(Section[RolloutCostConfig]):
    """The `cost.rollout` section."""

    kv_cache_bytes: int | None
    api_server_per_token_s: float | None
    dispersed_kv: str | None
    sleeping_gib: float | None


class ComputeCostSpec(Section[ComputeConfig]):
    """The `cost.train.compute` section."""

    launch_s: float | None


class TrainCostSpec(Section[TrainCostConfig]):
    """The `cost.train` section."""

    compute: ComputeCostSpec
    recompute_logprobs: bool | None
    skip_equal_rewards: bool | None


class SyncCostSpec(Section[SyncCostConfig]):
    """The `cost.sync` section."""

    mode: str | None


class CostSpec(Section[CostConfig]):
    """The `cost` section."""

    rollout: RolloutCostSpec
    train: TrainCostSpec
    sync: SyncCostSpec
    profile: str | None


class ExperimentSpec(Section[ExperimentConfig], wider={"train_gpus": int | dict[str, Any]}):
    """The top-level keys that the simulator and the executor share."""

    name: str | None
    workload: WorkloadConfig | None
    heterogeneous_rollout: RolloutSpec
    hardware_config: str | dict[str, Any] | None
    model_arch_config: str | dict[str, Any] | None
    cluster: ClusterSpec
    train_gpus: int | dict[str, Any] | None
    trainer: TrainerSpec
    seed: int | None
    total_steps: int | None
    batch_size: int | None
    n_samples: int | None
    max_concurrent_rollouts: int | None
    max_head_offpolicyness: int | None
    max_batches_ahead: float | None
    sync_interval: int | None
    global_resource_planner: PlannerSpec
    policies: PoliciesSpec
    cost: CostSpec
    colocate: bool | None
    colocated_engines: str | None
    stream_training: bool | None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_counts(self)  # Derivation computes with these numbers.


class SamplingSpec(Section[SamplingConfig]):
    """The `executor.sampling` section."""

    max_new_tokens: int | None


class EnginesSpec(Section[EnginesConfig]):
    """The `executor.engines` section."""

    dtype: str | None
    startup_timeout_s: float | None


class GrpoSpec(Section[GrpoConfig]):
    """The `executor.trainer.grpo` section."""

    clip: float | None
    clip_high: float | None
    kl_coef: float | None
    loss_aggregation: str | None
    normalize_advantage_std: bool | None
    mini_batches: int | None
    advantage: str | None
    loss: str | None
    fixed_length_tokens: int | None


class RealTrainerSpec(Section[TrainerConfig]):
    """The `executor.trainer` section, without the aliases that loading has moved to `trainer`."""

    micro_batch_size: int | None
    dtype: str | None
    max_seq_length_tokens: int | None
    grpo: GrpoSpec


class WeightSyncSpec(Section[WeightSyncConfig]):
    """The `executor.weight_sync` section."""

    mode: str | None
    required: bool | None


class ExecutorSpec(Section[ExecutorConfig]):
    """The `executor` block."""

    model_path: str | None
    launcher: str | None
    playback: bool | None
    sampling: SamplingSpec
    engines: EnginesSpec
    trainer: RealTrainerSpec
    weight_sync: WeightSyncSpec
    evaluation: EvaluationConfig | None
    overlong: OverlongConfig | None
    chat_template_kwargs: dict[str, Any] | None
