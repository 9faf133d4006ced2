"""LoRA settings (arXiv 2106.09685), and the selection of the matrices to adapt."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from libra.cost.layers import Layer, Projection

MAX_RANK: Final = 512
"""The largest LoRA rank that vLLM supports."""
NOT_SERVED: Final = ("kv_b_proj",)
"""Matrices that cannot be adapted. vLLM folds this latent attention matrix into its kernel, and would ignore
the adapter.
"""


@dataclass(frozen=True, slots=True)
class LoraConfig:
    """Settings for LoRA, which trains a low-rank adapter and keeps the base weights frozen."""

    rank: int = 16
    """The rank of each adapter, from 1 to 512."""
    alpha: float = 32.0
    """The LoRA scaling parameter. An adapter's output is multiplied by alpha / rank."""
    target_modules: tuple[str, ...] = ()
    """The linear layers to adapt, by the last part of their names in transformers, such as `q_proj`. If
    empty, all linear layers of attention and of dense or shared FFNs are adapted. Routed experts stay frozen.
    """
    adapter_path: str = ""
    """The directory of a peft adapter to start from, or empty for a new adapter. It supplies the defaults of
    `rank`, `alpha` and `target_modules`, and the base model with this adapter is the reference policy. It is
    set automatically if `model_path` contains an adapter.
    """
    dropout: float = 0.0
    """The dropout probability for each adapter's inputs, applied only while computing gradients."""

    def __post_init__(self) -> None:
        if not 1 <= self.rank <= MAX_RANK:
            raise ValueError(
                f"rank must be from 1 to {MAX_RANK}, got {self.rank}; to train all weights, set lora to null"
            )
        if not 0 < self.alpha < math.inf:
            raise ValueError(f"alpha must be above 0, got {self.alpha:g}; twice the rank is usual")
        if not 0 <= self.dropout < 1:
            raise ValueError(f"dropout must lie in [0, 1), got {self.dropout:g}")
        object.__setattr__(self, "target_modules", tuple(sorted(set(self.target_modules))))

    def adapted(self, layer: Layer) -> list[Projection]:
        """Return the matrices of this layer that get an adapter."""
        return [each for each in _servable(layer) if each.name in (self.target_modules or (each.name,))]

    def params(self, layer: Layer) -> int:
        """Return the number of parameters of this layer's adapters."""
        return self.rank * sum(each.inputs + each.outputs for each in self.adapted(layer))


def target_names(layers: Iterable[Layer]) -> list[str]:
    """Return the names that are valid in LoRA's `target_modules` for these layers."""
    return list(dict.fromkeys(each.name for layer in layers for each in _servable(layer)))


def _servable(layer: Layer) -> list[Projection]:
    return [
        each for each in (*layer.mixer.projections, *layer.ffn.projections) if each.name not in NOT_SERVED
    ]
