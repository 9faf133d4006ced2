"""The trainer keys that the simulator prices and the executor runs."""

from dataclasses import dataclass, make_dataclass
from typing import Literal

from libra.cost._lora import LoraConfig
from libra.cost.training.layout import Attention, Recompute


@dataclass(frozen=True, slots=True)
class TrainerKeys:
    """A field here is a key of `trainer`, has an alias in `executor.trainer`, and reaches the trainer's ranks."""

    train_tp_size: int = 0
    """Tensor-parallel size; 0 picks the smallest TP x PP that fits, preferring TP within a node."""
    train_pp_size: int = 0
    """Number of pipeline stages; 0 picks the smallest TP x PP that fits."""
    train_dp_size: int = 0
    """Data-parallel size; 0 derives it from `train_gpus` and the other sizes."""
    train_cp_size: int = 1
    """Context-parallel size; the planner also searches larger ones if it is 1."""
    train_ep_size: int = 0
    """Expert-parallel size of a MoE model; 0 picks the smallest that fits."""
    micro_batch_tokens: int = 0
    """Packed tokens per forward pass, which always holds `max_model_len`. 0 leaves it to the memory plan, and is
    `max_model_len` without one."""
    sequence_parallel: bool = True
    """Also shard norms and residuals over TP ranks; a MoE model with TP above 1 needs it."""
    recompute: Recompute | Literal["auto"] = "full"
    """Activations to recompute in the backward pass: `none`, attention only (`selective`), whole layers (`full`), or
    as few layers as the memory of `hardware_config` allows (`auto`, the default under `plan_memory`)."""
    attention: Attention = "flash"
    """The attention kernel; `unfused` holds all attention scores in memory."""
    logits_chunk_tokens: int = 0
    """Compute logits for this many tokens at a time; 0 means the whole micro-batch."""
    recompute_layers: int = 0
    """With `recompute: full`, how many layers of each pipeline stage are recomputed; 0 for all."""
    fsdp: bool = False
    """Shard weights and gradients over data-parallel ranks too, and gather them for each pass. The executor then
    trains with transformers and FSDP2, as it does for LoRA and for models that its Megatron backend lacks."""
    share_prompts: bool = False
    """Compute the prompt that a group's trajectories have in common once for each micro-batch; the gradient is the
    same. It is on in a real job, unless that has `fsdp` or `routing_replay`."""
    lora: LoraConfig | None = None
    """Train a LoRA adapter; null trains all weights."""


def positional_order(names: str) -> type[object]:
    """Return a last base class that makes these fields a dataclass's first arguments, wherever they are declared."""
    fields = [(name, object) for name in names.split()]
    return make_dataclass("_Order", fields, namespace={"__slots__": ()}, frozen=True)
