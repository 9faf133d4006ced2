"""The layers of Phi-3 and Phi-4, which are Llama's with fused QKV and fused gate and up projections."""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer, fused
from libra.cost.model_config import ModelConfig

MODEL_TYPES = ("phi3",)


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder's layers."""
    window = _blocks.optional(config, "sliding_window")
    if window >= _blocks.optional(config, "max_position_embeddings", window + 1):
        window = 0
    mixer = _blocks.attention(config, window=window)
    mixer = replace(mixer, projections=fused(mixer.projections, "qkv_proj", "q_proj", "k_proj", "v_proj"))
    return _blocks.stack(config, mixer, _blocks.fused_dense(config))
