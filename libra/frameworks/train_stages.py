# pyright: standard
"""Time and memory estimates for each stage of a train step, including critic and reward model.

The generic estimate of a trainer's GPU memory is corrected for each framework. The terms are derived from the
frameworks' code, and `benchmarks.frameworks.advice_runs` checks them against logged peaks.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from libra.cost.hardware import BF16_BYTES, GIB, Gpu, Model
from libra.cost.training.layout import TrainLayout, stage_params, trained_params
from libra.cost.training.memory import (
    LOGITS_BYTES,
    MOMENTS_BYTES,
    OPTIMIZER_BYTES,
    Footprint,
    TrainMemory,
    owned_params,
    train_memory,
)
from libra.cost.training.step_time import TrainCost, TrainCostConfig
from libra.frameworks.job import Job, MicroBatch, Scorer

_FLOAT32_BYTES: Final = 4

_IMBALANCE_FACTOR: Final = 1.25
"""A safety factor for imbalance: the tokens in the largest part of a mini-batch, relative to the mean part."""
_VALUE_HEAD_VOCAB_SIZE: Final = 128
"""A small vocabulary size that models a scalar value head. It costs as little, and usual TP sizes divide it."""


@dataclass(frozen=True, slots=True)
class Buffers:
    """The framework-specific parameters of the trainer's memory estimate.

    Attributes:
        logits_bytes: Bytes per logit if a micro-batch's logits exist all at once, or 0 if computed in chunks.
        frozen_bytes: Bytes per FSDP-sharded weight that LoRA leaves frozen.
        state_share: 1 if FSDP stores weights, gradients and Adam moments in float32, or 0.5 for bf16.
        is_fused: Whether a fused loss kernel is known to compute the logits in chunks.
    """

    logits_bytes: int = 0
    frozen_bytes: int = BF16_BYTES
    state_share: float = 1.0
    is_fused: bool = False

    def cautious(self) -> "Buffers":
        """Return a worst-case copy that stores all logits at once, unless a fused loss avoids that."""
        return self if self.is_fused else replace(self, logits_bytes=LOGITS_BYTES)


def buffers_of(profile: str, *, fsdp: bool, fused: bool, bf16: bool = False) -> Buffers:
    """Return the parameters of the trainer memory estimate for the framework `profile`, such as "verl".

    Args:
        fused: Whether the job's kernels avoid materializing all logits.
        bf16: Whether verl loads the policy in bfloat16 instead of float32.
    """
    if profile != "verl":
        return Buffers()
    # verl keeps three tensors the size of the logits. With FSDP, they are the bf16 logits and the gradients
    # of the loss and entropy. With Megatron, they are the float32 logits, a copy for the entropy, and their
    # softmax.
    logits_bytes = 0 if fused else 3 * (BF16_BYTES if fsdp else _FLOAT32_BYTES)
    return Buffers(logits_bytes, *((BF16_BYTES, 0.5) if bf16 else (_FLOAT32_BYTES, 1.0)), fused)


def _model_memory(
    model: Model, layout: TrainLayout, longest_tokens: int, buffers: Buffers, forward_gib: float = 0.0
) -> TrainMemory:
    """Estimate one model's peak GPU memory during a train step.

    Args:
        forward_gib: The memory that a no-grad pass needs in addition to the model's state.
    """
    footprint = Footprint(
        # A `transformers` layer also stores the FFN's activation output. A recomputed layer frees it during
        # the backward pass.
        ffn_tensors=4 if layout.fsdp and layout.recompute == "none" else 3,
        logits_bytes=buffers.logits_bytes or LOGITS_BYTES,
    )
    layout = replace(layout, logits_chunk_tokens=0) if buffers.logits_bytes else layout
    memory = train_memory(model, layout, longest_sequence_tokens=longest_tokens, footprint=footprint)
    if layout.fsdp:
        memory = _with_fsdp(memory, model, layout, longest_tokens, buffers)
        forward_gib = max(forward_gib, buffers.state_share * _after_backward_gib(model, layout))
    more_gib = max(0.0, forward_gib - memory.activations_gib - memory.logits_gib)
    return replace(memory, buffers_gib=memory.buffers_gib + more_gib)


def _with_fsdp(
    memory: TrainMemory, model: Model, layout: TrainLayout, longest_tokens: int, buffers: Buffers
) -> TrainMemory:
    held = stage_params(model, layout, first=True, last=True)
    # The embedding and output layer form FSDP's root unit, which stays gathered along with two layers.
    ends = _root_params(model, layout)
    layer = (held.total - ends) * layout.pp / model.num_layers
    gathered = BF16_BYTES * (ends + 2 * layer - 2 * max(layer, model.embedding_params / layout.tp))
    activations_gib = memory.activations_gib
    if layout.recompute == "none":  # Each norm stores its input in float32, and its output before scaling.
        tokens = max(layout.micro_batch_tokens, longest_tokens) / layout.cp / layout.sequence_shards
        activations_gib += _FLOAT32_BYTES * model.hidden * model.num_blocks / layout.pp * tokens / GIB
    frozen = (buffers.frozen_bytes - BF16_BYTES) * owned_params(layout, held) if model.lora else 0.0
    return replace(
        memory,
        gradients_gib=buffers.state_share * memory.gradients_gib,
        optimizer_gib=buffers.state_share * memory.optimizer_gib + frozen / GIB,
        activations_gib=activations_gib,
        buffers_gib=gathered / GIB,
    )


def _root_params(model: Model, layout: TrainLayout) -> float:
    return model.embedding_params / layout.tp * (1 if model.tied_embeddings else 2)


def _after_backward_gib(model: Model, layout: TrainLayout) -> float:
    """Return the peak temporary memory between FSDP's backward pass and the weight update.

    This is the larger of two float32 buffers: the embedding and output layers' gradient while FSDP reduces
    it, and PyTorch's copy of one Adam moment.
    """
    trained = trained_params(model, stage_params(model, layout, first=True, last=True))
    params = max(0.0 if model.lora else _root_params(model, layout), owned_params(layout, trained))
    return _FLOAT32_BYTES * params / GIB


def _waiting_gib(model: Model, layout: TrainLayout, memory: TrainMemory) -> float:
    """Return the most GPU memory that an idle model occupies while another model runs.

    With FSDP, only this rank's shards count, since all-gathered weights are freed.
    """
    if not layout.fsdp:
        return memory.weights_gib + memory.gradients_gib + memory.optimizer_gib
    frozen = BF16_BYTES * model.num_params if model.lora else 0.0
    return memory.optimizer_gib + (frozen + _FLOAT32_BYTES * model.trained_params) / layout.num_gpus / GIB


def kept_gib(model: Model, layout: TrainLayout, memory: TrainMemory, swapped: Collection[str]) -> float:
    """Return the GPU memory that a model occupies between train steps.

    Args:
        swapped: The parts that are offloaded to the host ("weights", "optimizer").
    """
    weights, optimizer = memory.weights_gib + memory.gradients_gib, memory.optimizer_gib
    # FSDP frees its gradients. Unless frozen, its weights are a third of the estimated optimizer state.
    if layout.fsdp and model.lora:
        weights, optimizer = optimizer + BF16_BYTES * model.num_params / layout.num_gpus / GIB, 0.0
    elif layout.fsdp:
        weights, optimizer = optimizer / 3, 2 * optimizer / 3
    return weights * ("weights" not in swapped) + optimizer * ("optimizer" not in swapped)


@dataclass(frozen=True, slots=True)
class Stages:
    """A time and memory model of the stages in one job's train step.

    Attributes:
        mean_tokens: The mean sample length.
        factors: Multipliers on each stage's time, fitted to a log.
    """

    job: Job
    gpu: Gpu
    model: Model
    config: TrainCostConfig
    mean_tokens: float
    critic: Model | None = None
    reward_model: Model | None = None
    buffers: Buffers = field(default_factory=Buffers)
    factors: Mapping[str, float] = field(default_factory=dict)
    _memories: dict[object, TrainMemory] = field(default_factory=dict, init=False, compare=False)
    _times_s: dict[object, float] = field(default_factory=dict, init=False, compare=False)
    """The policy's step times, cached like `_memories` because a search requests them repeatedly."""

    def sample_tokens(self, padded: bool) -> float:
        """Return the mean number of tokens computed per sample, including any padding."""
        return max(self.job.max_model_len, self.mean_tokens) if padded else self.mean_tokens

    def micro_batch_tokens(self, batch: MicroBatch, cp: int, padded: bool, dp: int = 0) -> int:
        """Return the tokens in one data-parallel rank's micro-batch, including padding.

        The result can exceed the token budget in `batch`, which does not count padding.

        Args:
            dp: If nonzero, the DP size, used to cap the micro-batch at one rank's part of the mini-batch.
        """
        samples = batch.tokens * cp / self.mean_tokens if batch.tokens else batch.samples
        if dp and batch.tokens:
            part = max(1.0, self.job.batch_size / self.job.mini_batches / dp)
            samples = min(samples, part if padded else _IMBALANCE_FACTOR * part)
        return max(1, round(samples * self.sample_tokens(padded)))

    def plain_s(self, layout: TrainLayout, batch_size: int) -> float:
        """Return the simulator's own train step time for `batch_size` samples, without framework extras."""
        cost = self._cost(self.model, layout, self.config)
        return cost.step_s(batch_size * self.mean_tokens, self.mean_tokens)

    def seconds(self, layout: TrainLayout) -> dict[str, float]:
        """Return the seconds of each stage of a train step, such as "update" or "critic".

        The entry "fixed" is the time that the driver and offloading add outside the model passes. It is part
        of the train step's time.
        """
        job, model = self.job, self.model
        update = replace(layout, reference_model=False)
        stages = {
            "update": job.epochs * self._update_s(model, update, job.padded),
            "fixed": self.config.fixed_s,
        }
        if self.config.recompute_logprobs:
            stages["log-probs"] = self._forward_s(model, update, job.logprob_batch, job.padded)
        if layout.reference_model:
            from_host = layout.reference_offload and not model.lora
            stages["reference"] = self._forward_s(
                model, layout, job.reference_batch, job.padded, from_host=from_host
            )
        for name, scorer, shape in (
            ("critic", job.critic, self.critic),
            ("reward model", job.reward_model, self.reward_model),
        ):
            if scorer is not None and shape is not None:
                own = self._scorer_layout(scorer, shape, update)
                head = replace(shape, vocabulary=_VALUE_HEAD_VOCAB_SIZE)
                stages[name] = self._forward_s(
                    head, own, scorer.forward, scorer.padded, from_host=not scorer.update
                )
                if scorer.update is not None:
                    stages[name] += job.epochs * self._update_s(head, own, scorer.padded)
        return {
            name: self.factors.get(name, 1.0) * (seconds + self._host_s(name, layout))
            for name, seconds in stages.items()
        }

    def long_weight(self, layout: TrainLayout, long_tokens: float) -> float:
        """Return the factor by which micro-batching skews the loss weight of a long sample's tokens.

        The sample has `long_tokens` tokens. A factor of 1 means that all tokens are weighted equally.
        """
        job, mean = self.job, self.mean_tokens
        is_dynamic = job.deployment.trainer.tokens_per_gpu > 0
        samples = layout.micro_batch_tokens / self.sample_tokens(job.padded)
        others = max(0.0, samples - (long_tokens / mean if is_dynamic else 1))
        return ((1 + others) * mean / (long_tokens + others * mean)) ** job.reweighting[is_dynamic]

    def _host_s(self, stage: str, layout: TrainLayout) -> float:
        """Return the seconds that a stage waits for its input from the driver and for CPU offloading."""
        job = self.job
        num_calls = {"fixed": 2, "critic": 2}.get(stage, 1)
        sending_s = num_calls * job.host.padded_token_s * job.batch_size * job.max_model_len
        weights_s, optimizer_s = self._round_trips_s(self.model, layout)
        moving_s = 0.0
        if stage in ("update", "log-probs", "fixed"):  # "fixed" covers the weight sync.
            moving_s = weights_s * ("weights" in job.swapped)
            moving_s += optimizer_s * (stage == "update" and "optimizer" in job.swapped)
            if job.swapped:
                moving_s += job.host.reallocation_s * {"update": 3, "log-probs": 1}.get(stage, 0)
        elif stage == "critic" and job.critic and self.critic and job.critic.offloaded:
            weights_s, optimizer_s = self._round_trips_s(self.critic, layout)
            moving_s = 2 * weights_s + optimizer_s + (1 + 3) * job.host.reallocation_s
        return sending_s + moving_s

    def _pinned_bytes_per_s(self) -> float:
        return self.gpu.pcie_bytes_per_s * self.config.pinned_copy_efficiency

    def _round_trips_s(self, model: Model, layout: TrainLayout) -> tuple[float, float]:
        """Return the seconds to offload and reload one GPU's (weights, optimizer state).

        With FSDP, the weights are the float32 master copy, and move through a few pinned buffers at PCIe
        speed.
        """
        trip_s = 2 * self.job.host.offloaded_byte_s
        state = model.trained_params / layout.num_gpus * (1 - layout.optimizer_offload_fraction)
        if layout.fsdp:
            pinned_s = min(trip_s, 2 / self._pinned_bytes_per_s())
            weights_s, share = 4 * model.num_params / layout.num_gpus * pinned_s, self.buffers.state_share
            return share * weights_s, share * MOMENTS_BYTES * state * trip_s
        weights = BF16_BYTES * model.num_params / (layout.pp * max(layout.tp, layout.ep))
        return weights * trip_s, OPTIMIZER_BYTES * state * trip_s

    def memory(self, layout: TrainLayout, *, cautious: bool = False) -> TrainMemory:
        """Estimate the peak GPU memory over all stages of a train step.

        The memory of the critic and reward model is added to the result's `buffers_gib`.

        Args:
            cautious: Assume that the loss materializes all logits, unless it is known to be fused.
        """
        job = self.job
        actor = self._actor_memory(layout, cautious)
        actor_gib, critic_gib = _waiting_gib(self.model, layout, actor) * job.stays_on_gpu, 0.0
        peak_gib = 0.0
        if job.critic and self.critic:
            critic = self._scorer_memory(job.critic, self.critic, layout)
            critic_gib = 0.0 if job.critic.offloaded else _waiting_gib(self.critic, layout, critic)
            peak_gib = critic.total_gib + actor_gib
        if job.reward_model and self.reward_model:
            scoring = self._scorer_memory(job.reward_model, self.reward_model, layout)
            shard_gib = BF16_BYTES * self.reward_model.num_params / layout.num_gpus / GIB
            others_gib = actor_gib + critic_gib + scoring.workspace_gib
            peak_gib = max(
                peak_gib, shard_gib + scoring.weights_gib + scoring.activations_gib / 2 + others_gib
            )
        return replace(actor, buffers_gib=actor.buffers_gib + max(critic_gib, peak_gib - actor.total_gib))

    def resident_gib(self, layout: TrainLayout) -> float:
        """Return the memory that a colocated trainer occupies on each GPU during rollout."""
        job, actor = self.job, self._actor_memory(layout, False)
        gib = kept_gib(self.model, layout, actor, job.swapped) * job.stays_on_gpu
        if job.reference_stays and layout.reference_model and not self.model.lora:
            gib += actor.weights_gib
        if job.critic and self.critic and not job.critic.offloaded:
            gib += kept_gib(self.critic, layout, self._scorer_memory(job.critic, self.critic, layout), ())
        return gib

    def _actor_memory(self, layout: TrainLayout, cautious: bool) -> TrainMemory:
        if (memory := self._memories.get((layout, cautious))) is None:
            job, buffers = self.job, self.buffers.cautious() if cautious else self.buffers
            update = MicroBatch(job.micro_batch_size, job.deployment.trainer.tokens_per_gpu)
            fullest = self._with_largest_micro_batch(layout, update, job.padded)
            memory = self._memories[layout, cautious] = _model_memory(
                self.model, fullest, job.max_model_len, buffers, self._logprob_gib(layout)
            )
        return memory

    def _logprob_gib(self, layout: TrainLayout) -> float:
        """Return the GPU memory for logits in the log-prob pass.

        Its micro-batches may be larger than the update's.
        """
        job, batch = self.job, self.job.logprob_batch
        if batch is None or batch.tokens < 0 or not self.config.recompute_logprobs:
            return 0.0
        share = _IMBALANCE_FACTOR * job.batch_size / layout.dp * self.sample_tokens(job.padded)
        tokens = min(self.micro_batch_tokens(batch, layout.cp, job.padded), math.ceil(share))
        fullest = self._with_largest_micro_batch(
            replace(layout, micro_batch_tokens=tokens), batch, job.padded
        )
        tokens = fullest.micro_batch_tokens
        return self.buffers.logits_bytes * tokens / layout.cp * self.model.vocabulary / layout.tp / GIB

    def _with_largest_micro_batch(self, layout: TrainLayout, batch: MicroBatch, padded: bool) -> TrainLayout:
        """Return the layout with `micro_batch_tokens` set to the largest micro-batch expected in a run.

        This changes only unpadded micro-batches with a fixed sample count, by assuming one sample of maximum
        length.
        """
        if batch.tokens or padded:
            return layout
        longest = self.job.max_model_len
        tokens = longest + (batch.samples - 1) * min(longest, _IMBALANCE_FACTOR * self.mean_tokens)
        return replace(layout, micro_batch_tokens=round(tokens))

    def _scorer_memory(self, scorer: Scorer, shape: Model, actor: TrainLayout) -> TrainMemory:
        layout = self._scorer_layout(scorer, shape, replace(actor, reference_model=False))
        layout = self._with_largest_micro_batch(layout, scorer.update or scorer.forward, scorer.padded)
        headless = replace(shape, tied_embeddings=True)
        return replace(_model_memory(headless, layout, self.job.max_model_len, Buffers()), logits_gib=0.0)

    def _scorer_layout(self, scorer: Scorer, shape: Model, actor: TrainLayout) -> TrainLayout:
        """Return the parallel layout of a critic or reward model.

        With FSDP, the model has a layout of its own. With Megatron, it follows the actor's.
        """
        if actor.fsdp:
            cp = scorer.cp if actor.num_gpus % scorer.cp == 0 else 1
            actor = replace(actor, tp=1, pp=1, ep=1, etp=1, cp=cp, dp=actor.num_gpus // cp)
            actor = replace(actor, recompute="full" if scorer.recompute else "none")
        elif not shape.num_experts:
            actor = replace(actor, ep=1, etp=1)
        tokens = self.micro_batch_tokens(
            scorer.update or scorer.forward, actor.cp, scorer.padded, actor.dp if scorer.update else 0
        )
        return replace(actor, micro_batch_tokens=tokens)

    def _cost(self, model: Model, layout: TrainLayout, config: TrainCostConfig) -> TrainCost:
        return TrainCost(self.gpu, model, layout, config, min(self.job.gpus_per_node, layout.num_gpus))

    def _step_s(
        self, model: Model, layout: TrainLayout, padded: bool, *, with_forward: bool = False
    ) -> float:
        known, key = self._times_s if model is self.model else {}, (layout, padded, with_forward)
        if (seconds := known.get(key)) is None:
            config = replace(self.config, recompute_logprobs=with_forward, fixed_s=0.0)
            tokens = self.sample_tokens(padded)
            attended = max(tokens, layout.micro_batch_tokens * self.job.dense_attention)
            cost = self._cost(model, layout, config)
            seconds = known[key] = cost.step_s(self.job.batch_size * tokens, attended)
        return seconds

    def _num_micro_batches(self, layout: TrainLayout, padded: bool) -> int:
        """Return the number of micro-batches per rank in a train step."""
        tokens, cost = self.sample_tokens(padded), self._cost(self.model, layout, self.config)
        count, *_ = cost.micro_batches(self.job.batch_size * tokens / layout.mini_batches, tokens)
        return layout.mini_batches * count

    def _update_s(self, model: Model, layout: TrainLayout, padded: bool) -> float:
        """Return the seconds of the forward and backward passes over one batch, including GPU idle time.

        The idle time is taken as three times that of a forward-only pass.
        """
        waits_s = self._num_micro_batches(layout, padded) * 3 * self._pass_wait_s(model, layout)
        return self._step_s(model, layout, padded) + waits_s

    def _pass_wait_s(self, model: Model, layout: TrainLayout) -> float:
        return self.job.host.layer_s * model.num_layers / layout.pp

    def _forward_s(
        self,
        model: Model,
        layout: TrainLayout,
        batch: MicroBatch | None,
        padded: bool,
        *,
        from_host: bool = False,
    ) -> float:
        """Return the seconds of a forward pass over the batch.

        Args:
            from_host: Whether the weights are in host memory. FSDP then copies a rank's shard for every
                micro-batch.
        """
        if batch is not None:
            tokens = self.micro_batch_tokens(batch, layout.cp, padded) if batch.tokens >= 0 else 0
            layout = replace(layout, micro_batch_tokens=tokens or layout.micro_batch_tokens, mini_batches=1)
        layout = replace(layout, reference_model=False)
        seconds = self._step_s(model, layout, padded, with_forward=True) - self._step_s(model, layout, padded)
        shards = layout.num_gpus if layout.fsdp else layout.num_gpus / layout.dp / layout.cp
        copy_s = BF16_BYTES * model.num_params / shards / self._pinned_bytes_per_s()
        count = self._num_micro_batches(layout, padded)
        # Without per-micro-batch copies, the model is temporarily swapped with the policy.
        copies = count if layout.fsdp and batch is not None else 3
        return seconds + count * self._pass_wait_s(model, layout) + copies * copy_s * from_host
