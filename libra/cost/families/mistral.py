"""The layers of Mistral, Ministral and Mixtral: Llama's, with optional sliding windows and experts."""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer
from libra.cost.model_config import ModelConfig

MODEL_TYPES = ("mistral", "ministral", "ministral3", "mixtral")


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder layers that the config describes."""
    full = _blocks.attention(config)
    sliding = replace(full, window=_blocks.optional(config, "sliding_window"))
    kinds = _blocks.is_full_attention(config, "sliding_attention", 0)
    ffn = _blocks.experts(config, "intermediate_size") if model_type == "mixtral" else _blocks.dense(config)
    return _blocks.stack(config, [full if is_full else sliding for is_full in kinds], ffn)
