"""The trainer config keys that both the simulator and the executor use."""

from dataclasses import dataclass
from typing import Literal

from libra.cost.lora import LoraConfig
from libra.cost.training.layout import Attention, Recompute


@dataclass(frozen=True, slots=True)
class TrainerKeys:
    """The trainer settings that both the simulator and the real trainer use.

    Each field is a key of `trainer`, is also accepted under `executor.trainer`, and is passed to the
    trainer's processes.
    """

    train_tp_size: int = 0
    """Tensor-parallel size; 0 picks the smallest TP x PP that fits, preferring TP within a node."""
    train_pp_size: int = 0
    """Number of pipeline stages; 0 picks the smallest TP x PP that fits."""
    train_dp_size: int = 0
    """Data-parallel size; 0 derives it from `train_gpus` and the other sizes."""
    train_cp_size: int = 1
    """Context-parallel size; if it is 1, the planner also searches larger sizes."""
    train_ep_size: int = 0
    """Expert-parallel size of a MoE model; 0 picks the smallest that fits."""
    micro_batch_tokens: int = 0
    """Packed tokens per forward pass; a pass always has room for `max_model_len`. With 0, automatic memory
    planning chooses the size if it is on, and otherwise the size is `max_model_len`.
    """
    sequence_parallel: bool = True
    """Also shard norms and residuals over TP ranks; a MoE model with TP above 1 needs it."""
    recompute: Recompute | Literal["auto"] = "full"
    """Activations to recompute in the backward pass: `none`, attention only (`selective`), whole layers (`full`), or
    as few layers as the memory of `hardware_config` allows (`auto`, the default under `plan_memory`)."""
    attention: Attention = "flash"
    """The attention kernel; `unfused` keeps all attention scores in memory."""
    logits_chunk_tokens: int = 0
    """Compute logits for this many tokens at a time; 0 means the whole micro-batch."""
    recompute_layers: int = 0
    """With `recompute: full`, how many layers of each pipeline stage are recomputed; 0 for all."""
    fsdp: bool = False
    """Also shard weights and gradients over data-parallel ranks, and gather them for each pass. The executor
    then trains with transformers and FSDP2, as it does for LoRA and for models that its Megatron backend does
    not support.
    """
    share_prompts: bool = False
    """Compute a group's common prompt only once per micro-batch, which leaves the gradient unchanged. It is
    on by default for Libra's trainer, unless the job uses `fsdp` or `routing_replay`.
    """
    lora: LoraConfig | None = None
    """Train a LoRA adapter; null trains all weights."""
