"""Framework-specific corrections to the generic estimate of a trainer's GPU memory.

The terms are derived from the frameworks' code, and `benchmarks.frameworks.advice_runs` checks them against
logged peaks.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

from libra.cost.hardware import BF16_BYTES, GIB, Model
from libra.cost.training.layout import TrainLayout, stage_params, trained_params
from libra.cost.training.memory import LOGITS_BYTES, Footprint, TrainMemory, owned_params, train_memory

_FLOAT32_BYTES: Final = 4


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


def model_memory(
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


def waiting_gib(model: Model, layout: TrainLayout, memory: TrainMemory) -> float:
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
