"""Conversion of another RL framework's job into a Libra experiment that predicts its performance.

The experiment uses that framework's cost profile.
"""

import math
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from libra.config.document import apply_overrides
from libra.config.reading.tree import Document
from libra.config.validate import validate
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.layouts import instances_of
from libra.cost.config import CostConfig
from libra.cost.gpu_config import read_gpu_file
from libra.cost.hardware import Gpu, Model, find_gpu, find_model, kv_capacity_tokens
from libra.cost.layers import target_names
from libra.cost.training.layout import TrainLayout, check_layout
from libra.cost.training.layout_search import ParallelSizes, TrainerLayoutConfig, layout_with
from libra.cost.training.memory import TrainMemory, train_memory
from libra.cost.training.step_time import ComputeConfig
from libra.frameworks.fitted import COSTS, eager_factor
from libra.frameworks.job import (
    BATCHED_TOKENS,
    Deployment,
    Engines,
    Job,
    MicroBatch,
    Trainer,
    nodes_of,
)
from libra.frameworks.settings import holding
from libra.frameworks.train_stages import Stages, buffers_of
from libra.frameworks.unmodelled import Topic
from libra.job.loading.profiles import with_profile

_LOGITS_CHUNK_TOKENS: Final = 1024
_ENGINE: Final = "heterogeneous_rollout.engine."
_EXPERT_PARALLEL_KEY: Final = "cost.rollout.expert_parallel"
_COMPUTE: Final = "cost.train.compute."
_BALANCED_FLOPS_PER_BYTE: Final = 150.0
"""An A100's ratio of peak FLOPs to memory bandwidth. A GPU with a lower ratio, such as the H20, is less
memory-bound and runs closer to its peak.
"""
_SGLANG_GRAPHS: Final = {20: (8, 8), 35: (24, 80), 60: (32, 160), 160: (256, 512), math.inf: (512, 512)}
"""SGLang's default maximum CUDA graph batch size, as (below TP 4, from TP 4), for GPUs with less memory than
the key, in GiB.
"""
_FUSED_TARGETS: Final = {
    "linear_qkv": ("q_proj", "k_proj", "v_proj"),
    "linear_proj": ("o_proj",),
    "linear_fc1": ("gate_proj", "up_proj"),
    "linear_fc2": ("down_proj",),
}
"""The Hugging Face names for each of Megatron's LoRA target modules."""
_SWITCHABLE_FIELDS: Final = (
    "deployment",
    "micro_batch_size",
    "logprob_batch",
    "reference_batch",
    "padded",
    "swapped",
    "stays_on_gpu",
    "reference_stays",
    "critic",
    "reward_model",
)
"""The `Job` fields that enabling an optional optimization (`Job.switches`) may change."""


class CostModel:
    """A time and memory model for the possible deployments of one job on one GPU type.

    Args:
        model_config: The policy's architecture, in the form of the config key `model_arch_config`.
        mean_tokens: The mean sample length.
        scorers: The critic and the reward model.
        fused: Whether the job's kernels avoid materializing all logits.

    Attributes:
        unexplained_gib: How far the peak memory in the job's log exceeds the estimate.
        factors: Multipliers on each training stage's time, fitted to the job's log.
    """

    def __init__(
        self,
        job: Job,
        profile: str,
        gpu: str | dict[str, Any],
        model_config: str | dict[str, Any],
        mean_tokens: float = 0.0,
        scorers: tuple[Model | None, Model | None] = (None, None),
        *,
        fused: bool = False,
    ) -> None:
        self.job, self.gpu_config, self.model_config = job, gpu, model_config
        self._named = {"hardware_config": gpu, "model_arch_config": model_config, "cost.profile": profile}
        self.gpu, self.model, self.unexplained_gib = find_gpu(gpu), find_model(model_config), 0.0
        document = with_profile(self._common(job))
        document.tree["trainer"]["expert_tensor_parallel_size"] = 1
        self.trainer = validate(TrainerLayoutConfig, document.tree["trainer"], document)
        self.cost = validate(CostConfig, document.tree["cost"], document)
        self.model = self.model.with_lora(self.trainer.lora)
        buffers = buffers_of(profile, fsdp=job.fsdp, fused=fused, bf16=job.bf16_state)
        self._profile, self._is_fused, self.factors = profile, fused, dict[str, float]()
        self.stages = Stages(
            job, self.gpu, self.model, self.cost.train, mean_tokens, *scorers, buffers, self.factors
        )
        self.served = replace(
            self.model,
            weight_dtype=job.cost_settings.get(f"{_ENGINE}quantization", self.model.weight_dtype),
            kv_dtype=job.cost_settings.get(f"{_ENGINE}kv_cache_dtype", self.model.kv_dtype),
        )
        engines = job.deployment.engines
        if engines.dp > 1 and self.model.num_experts:
            size = self.modelled_tp(engines.tp)
            redundant = -self.model.num_experts % size
            self.served = replace(
                self.served, attention_dp=((size, engines.dp),), redundant_experts=redundant
            )

    @property
    def draft_tokens(self) -> int:
        """The speculative draft length to model, or 0 if it needs an MTP head that the model lacks."""
        return 0 if self.job.drafts_by_mtp and not self.model.has_mtp_head else self.job.draft_tokens

    def unpriced(self) -> list[Finding]:
        """List the configured features whose cost cannot be estimated for this model."""
        if self.job.draft_tokens and not self.draft_tokens:
            return [Topic.SPECULATIVE_DECODING.finding(f"the shape of {self.model.name} has no MTP head")]
        return []

    def layout_assumptions(self) -> list[str]:
        """Return notes for the user on how the cost model approximates data-parallel engines."""
        dp, redundant = self.job.deployment.engines.dp, self.served.redundant_experts
        if dp == 1:
            return []
        if not self.model.num_experts:
            text = f"the {dp} data-parallel ranks of a dense model's engine are modelled as separate replicas"
            return [Finding.detail("engine_layout", text)]
        facts = {
            "engines with data-parallel attention are modelled with expert parallelism": not self.job.cost_settings[
                _EXPERT_PARALLEL_KEY
            ],
            f"{redundant} redundant experts let an engine's GPUs divide them": redundant,
        }
        return [Finding.detail("engine_layout", each) for each in holding(facts)]

    def _common(self, job: Job) -> Document:
        settings: dict[str, Any] = {
            **self._named,
            **job.cost_settings,
            "trainer.fsdp": job.fsdp,
            "trainer.mini_batches": min(job.mini_batches, (job.generated or job.batch_size) // job.n_samples),
            "trainer.logits_chunk_tokens": _LOGITS_CHUNK_TOKENS,
        }
        settings[_EXPERT_PARALLEL_KEY] &= self.model.num_experts > 0
        if settings.get(f"{_COMPUTE}scales_by_gpu") is False:
            settings |= _efficiencies(self.gpu, settings)
        if lora := settings.get("trainer.lora"):
            known = target_names(layer for layer, _ in self.model.kinds)
            named = (each for name in lora["target_modules"] for each in _FUSED_TARGETS.get(name, (name,)))
            settings["trainer.lora"] = lora | {"target_modules": [each for each in named if each in known]}
        document = Document(source="the job")
        apply_overrides(document, settings, "the job")
        return document

    def switched(self, read: Job, *, fused: bool) -> "CostModel":
        """Return a copy of this cost model for the job with extra optimizations, such as offloading.

        Args:
            read: The same job, parsed again after enabling those optimizations in its config.
        """
        other = copy(self)
        job = other.job = replace(self.job, **{name: getattr(read, name) for name in _SWITCHABLE_FIELDS})
        buffers = buffers_of(self._profile, fsdp=job.fsdp, fused=fused or self._is_fused, bf16=job.bf16_state)
        other.stages = replace(self.stages, job=job, buffers=buffers)
        return other

    def layout(self, trainer: Trainer, num_gpus: int) -> TrainLayout:
        """Return the trainer's parallel layout on `num_gpus` GPUs.

        Raises:
            UserError: If the parallelism sizes do not suit the GPU count or the model.
        """
        job, per_copy = self.job, trainer.tp * trainer.pp * trainer.cp
        if num_gpus % per_copy:
            raise UserError(
                f"TP {trainer.tp} x PP {trainer.pp} x CP {trainer.cp} does not divide {num_gpus} GPUs"
            )
        is_moe, dp = self.model.num_experts > 0, num_gpus // per_copy
        batch = MicroBatch(job.micro_batch_size, trainer.tokens_per_gpu)
        etp = job.cost_settings.get("trainer.expert_tensor_parallel_size") or trainer.tp
        config = replace(
            self.trainer,
            recompute=trainer.recompute,
            micro_batch_tokens=self.stages.micro_batch_tokens(batch, trainer.cp, job.padded, dp),
            expert_tensor_parallel_size=etp if is_moe and not job.fsdp else 1,
        )
        parallel_sizes = ParallelSizes(trainer.tp, trainer.pp, trainer.cp, dp, trainer.ep if is_moe else 1)
        layout = layout_with(config, parallel_sizes, job.max_model_len)
        check_layout(self.model, layout)
        return layout

    def memory(self, layout: TrainLayout, *, whole_logits: bool = False) -> TrainMemory:
        """Estimate the trainer's peak GPU memory with the longest sample.

        Args:
            whole_logits: Assume that the loss materializes all logits, unless it is known to be fused.
        """
        memory = self.stages.memory(layout, cautious=whole_logits)
        return replace(memory, buffers_gib=memory.buffers_gib + self.unexplained_gib)

    def train_s(self, layout: TrainLayout) -> float:
        """Return the total seconds of all training stages in one step."""
        return sum(self.stages.seconds(layout).values())

    def modelled_tp(self, tp: int) -> int:
        """Return the replica size, in GPUs, that the cost model uses for an engine of `tp` GPUs.

        This is normally `tp`. The engine is modelled as several smaller replicas in two cases: it runs a
        dense model with data parallelism, or it uses pipeline parallelism and `tp` does not divide the
        attention heads.
        """
        if "rollout_tp" not in self.job.fixed:
            return tp
        given = self.job.deployment.engines
        dp = given.dp if tp == given.tp else 1
        rank_tp = math.gcd(tp // dp, *(layer.mixer.heads for layer, _ in self.model.kinds))
        return rank_tp * dp if self.model.num_experts else rank_tp

    def holds_longest(self, engines: Engines) -> bool:
        """Return whether the longest sample fits in the KV cache of one data-parallel engine rank."""
        ranks = self.served.dp_of(self.modelled_tp(engines.tp))
        return self.kv_tokens(engines.tp, engines.memory_share) // ranks >= self.job.max_model_len

    def kv_tokens(self, tp: int, memory_share: float) -> int:
        """Return a replica's KV cache capacity in tokens, or 0 if the model does not fit."""
        try:
            return kv_capacity_tokens(self.gpu, self.served, self.modelled_tp(tp), memory_share)
        except UserError:
            return 0

    def graph_limit(self, engines: Engines) -> int:
        """Return the largest batch size with a CUDA graph, or 0 for vLLM's default.

        That default depends on `max_num_seqs`.
        """
        usual = next(each for gib, each in _SGLANG_GRAPHS.items() if self.gpu.memory_gib < gib)
        return engines.graph_limit or (usual[engines.tp >= 4] if engines.is_sglang else 0)

    def engine_costs(self, engines: Engines) -> dict[str, Any]:
        """Return the simulator's `cost.rollout` settings for these engines, such as the CUDA graph limit.

        With speculative decoding on SGLang, that limit includes the draft tokens, because SGLang's graphs
        cover them too.
        """
        tokens = self.graph_limit(engines) * (self.draft_tokens + 1 if engines.is_sglang else 1)
        return {
            "max_graph_tokens": tokens or None,
            "eager_factor": eager_factor(self.model, engines.tp),
            "step_time_factors": {engines.tp: min(100.0, self.job.rounds)},
        }

    def experiment(self, job: Job) -> dict[str, Any]:
        """Build the Libra experiment config that simulates `job`.

        `job` may differ from `self.job` only in its deployment.

        Raises:
            UserError: If the deployment is infeasible.
        """
        # The config does not specify the batch size.
        if (own := self.job).turns.mini_batch or own.step_tokens:
            job = replace(
                job, batch_size=own.batch_size, mini_batches=own.mini_batches, generated=own.generated
            )
        deployment, mode = job.deployment, job.deployment.mode
        document, generated = self.rollout_experiment(job), job.generated or job.batch_size
        layout = self.layout(deployment.trainer, deployment.train_gpus)
        # The simulator generates one batch per step and trains on it once.
        stages = replace(self.stages, job=job)
        settings = {
            "cost.train.time_factor": sum(stages.seconds(layout).values())
            / stages.plain_s(layout, generated),
            "colocate": mode.colocate,
            "train_gpus": deployment.train_gpus,
            **mode.limits(),
            "sync_interval": mode.sync_interval,
            "partial_rollout": mode.in_flight or mode.colocate,
            "policies.training.min_group_size": min(2, job.n_samples),
            **{f"trainer.train_{name}_size": getattr(layout, name) for name in ("tp", "pp", "cp", "ep")},
            "trainer.expert_tensor_parallel_size": layout.etp,
            "trainer.micro_batch_tokens": layout.micro_batch_tokens,
            "trainer.recompute": layout.recompute,
        }
        apply_overrides(document, settings | self._memory_settings(deployment, layout), "the job")
        return document.tree

    def rollout_experiment(self, job: Job) -> Document:
        """Build the Libra experiment config for the job's rollout engines, without the trainer.

        Raises:
            UserError: If the engine size does not divide the rollout GPUs, or the model does not fit.
        """
        deployment = job.deployment
        engines = replace(deployment.engines, tp=self.modelled_tp(deployment.engines.tp))
        if deployment.rollout_gpus % engines.tp:
            raise UserError(
                f"engines of {engines.tp} GPUs do not divide the {deployment.rollout_gpus} rollout GPUs"
            )
        kv_capacity_tokens(self.gpu, self.served, engines.tp, engines.memory_share)
        per_node = min(job.gpus_per_node, deployment.num_gpus)
        in_flight = job.max_in_flight or trajectories_in_flight(job, deployment)
        drafts = self.draft_tokens
        # SGLang's token budget limits only prefills, so its draft tokens always fit.
        decoded = engines.rank_seqs * (drafts + 1 if engines.is_sglang else 1)
        step_tokens = max(decoded, job.cost_settings[BATCHED_TOKENS] // engines.ranks_in_limit)
        replicas = [engines.tp] * (deployment.rollout_gpus // engines.tp)
        settings = {
            **{f"cost.rollout.{key}": value for key, value in self.engine_costs(engines).items()},
            "name": "advice",
            "workload": {"kind": "preset"},  # The step timer supplies the trajectories.
            "cluster": {"num_nodes": -(-deployment.num_gpus // per_node), "gpus_per_node": per_node},
            "batch_size": job.generated or job.batch_size,
            "n_samples": job.n_samples,
            "max_concurrent_rollouts": in_flight,
            "sim.metrics_period_s": 0,
            "trainer.expert_tensor_parallel_size": 1,  # Replaces 0, which means the trainer's TP size.
            "heterogeneous_rollout.instances": instances_of(replicas, self.served.attention_dp),
            "heterogeneous_rollout.max_model_len": job.max_model_len,
            "heterogeneous_rollout.gpu_memory_utilization": engines.memory_share,
            "heterogeneous_rollout.scheduling": {
                "scheduler_type": "load_balance",
                "max_queue_length": in_flight,
            },
            f"{_ENGINE}max_num_seqs": engines.rank_seqs,
            BATCHED_TOKENS: step_tokens,
            f"{_ENGINE}enforce_eager": engines.eager,
        }
        if self.served.redundant_experts:
            settings[f"{_ENGINE}num_redundant_experts"] = self.served.redundant_experts
        if drafts:  # Frameworks speculate at every batch size whose drafts fit in the token budget.
            most = min(engines.rank_seqs, step_tokens // (drafts + 1))
            settings[f"{_ENGINE}speculation"] = {
                "enabled": True,
                "method": job.draft_method,
                "num_speculative_tokens": drafts,
                "num_speculative_tokens_per_batch_size": [[1, max(1, most), drafts]],
            }
        document = self._common(job)
        apply_overrides(document, settings, "the job")
        return document

    def _memory_settings(self, deployment: Deployment, layout: TrainLayout) -> dict[str, Any]:
        """Return simulator settings that keep the real KV cache size and let the trainer fit.

        The engines' memory fraction is converted: a framework's is of the whole GPU, but Libra's is of what
        an idle colocated trainer leaves free.

        The simulated GPU is enlarged if Libra would otherwise reject the trainer as too large. This is safe
        because the frameworks offload an idle trainer, and the deployment search checks the fit separately.
        """
        memory = train_memory(self.model, layout, longest_sequence_tokens=self.job.max_model_len)
        real_gib = self.gpu.memory_gib
        engine_gib = deployment.engines.memory_share * real_gib
        resident_gib = memory.weights_gib + memory.workspace_gib if deployment.mode.colocate else 0.0
        gib = max(real_gib, memory.total_gib + 1, engine_gib + resident_gib)
        settings: dict[str, Any] = {
            "heterogeneous_rollout.gpu_memory_utilization": min(1.0, engine_gib / (gib - resident_gib))
        }
        if gib > real_gib:
            own = self._named["hardware_config"]
            if isinstance(own, str):
                own = {"base": own} if own == self.gpu.name else read_gpu_file(Path(own))
            settings["hardware_config"] = own | {"name": self.gpu.name, "memory_gib": gib}
        return settings


def _efficiencies(gpu: Gpu, settings: dict[str, Any]) -> dict[str, float]:
    """Return the trainer's efficiency settings (fractions of peak FLOPs), adjusted for this GPU.

    A GPU with fewer FLOPs per byte of memory bandwidth than an A100 gets closer to its peak.
    """
    # The time lost to inefficiency scales with the GPU's ratio of FLOPs to memory bandwidth.
    share = min(1.0, gpu.peak_bf16_flops / gpu.memory_bytes_per_s / _BALANCED_FLOPS_PER_BYTE)
    names = ("gemm_efficiency", "attention_efficiency", "trainer_efficiency", "moe_factor")
    own = {_COMPUTE + name: settings.get(_COMPUTE + name, getattr(ComputeConfig(), name)) for name in names}
    return {key: 1 / (share / value + (1 - share) * COSTS["unbound"]) for key, value in own.items()}


def trajectories_in_flight(job: Job, deployment: Deployment) -> int:
    """Return the most trajectories that the deployment's schedule has in flight, ignoring `job.max_in_flight`."""
    num_batches = deployment.mode.staleness + 1 if deployment.mode.in_flight else 1
    return math.ceil((job.generated or job.batch_size) * num_batches)


def resized(job: Job, num_gpus: int) -> Deployment:
    """Return the job's deployment scaled to `num_gpus` GPUs.

    Unless the train/rollout split is fixed, choose the closest split that the parallelism sizes divide.

    Raises:
        UserError: If the GPUs span partial nodes, or are too few for a disaggregated deployment.
    """
    given = job.deployment
    nodes, per_node = nodes_of(num_gpus, job.gpus_per_node)
    if given.mode.colocate:
        return replace(given, train_gpus=num_gpus, rollout_gpus=num_gpus)
    if num_gpus < 2:
        raise UserError("a split needs at least 2 GPUs")
    if "split" in job.fixed:
        return replace(given, train_gpus=num_gpus - min(given.rollout_gpus, num_gpus - 1))
    per_copy, unit = given.trainer.tp * given.trainer.pp * given.trainer.cp, per_node if nodes > 1 else 1

    def misfit(train_gpus: int) -> tuple[bool, float]:
        is_uneven = train_gpus % per_copy > 0 or (num_gpus - train_gpus) % given.engines.tp > 0
        return is_uneven, abs(train_gpus / num_gpus - given.train_gpus / given.num_gpus)

    train_gpus = min(range(unit, num_gpus, unit), key=misfit)
    return replace(given, train_gpus=train_gpus, rollout_gpus=num_gpus - train_gpus)
