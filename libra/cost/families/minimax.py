"""The layers of MiniMax-M2 to M2.7: each has full attention with QK norm across all heads, and routed experts."""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer
from libra.cost.model_config import ModelConfig

MODEL_TYPES = ("minimax_m2",)


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder's layers."""
    config.require("shared_intermediate_size", 0, None)
    mixer = _blocks.attention(config, qk_norm=True)
    mixer = replace(mixer, norm_params=(mixer.heads + mixer.kv_heads) * mixer.kv_width // 2)
    return _blocks.stack(config, mixer, _blocks.experts(config, "intermediate_size"))
