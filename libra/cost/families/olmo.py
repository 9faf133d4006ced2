"""The layers of OLMo 2 and 3, which are Llama's with QK norm across all heads.

OLMo 3 uses sliding-window attention in three of every four layers.
"""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer
from libra.cost.model_config import ModelConfig

MODEL_TYPES = ("olmo2", "olmo3")


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder's layers."""
    config.require("attention_bias", False)
    full = _blocks.attention(config, qk_norm=True)
    full = replace(full, norm_params=(full.heads + full.kv_heads) * full.kv_width // 2)
    sliding = replace(full, window=_blocks.optional(config, "sliding_window"))
    kinds = _blocks.is_full_attention(config, "sliding_attention", 4 if model_type == "olmo3" else 1)
    return _blocks.stack(config, [full if is_full else sliding for is_full in kinds], _blocks.dense(config))
