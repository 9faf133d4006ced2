"""The layers of gpt-oss: alternating sliding and full attention with sinks, and experts with biases."""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer
from libra.cost.model_config import ModelConfig

MODEL_TYPES = ("gpt_oss",)


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder layers that the config describes."""
    hidden, full = config.size("hidden_size"), _blocks.attention(config, bias=True)
    full = replace(full, norm_params=full.heads + hidden)  # The attention sinks and the output bias.
    sliding = replace(full, window=config.size("sliding_window"))
    ffn = _blocks.experts(config, "intermediate_size")
    ffn = replace(
        ffn,
        expert_params=ffn.expert_params + 2 * ffn.expert_width + hidden,
        router_params=ffn.router_params + ffn.num_experts,
    )
    kinds = _blocks.is_full_attention(config, "sliding_attention", 2)
    return _blocks.stack(config, [full if is_full else sliding for is_full in kinds], ffn)
