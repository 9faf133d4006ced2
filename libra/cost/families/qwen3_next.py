"""The layers of Qwen3-Next and Qwen3.5: Gated DeltaNet with periodic gated attention, dense or MoE."""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer, fused, recurrence
from libra.cost.model_config import ModelConfig


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder layers that the config describes."""
    config.require("mlp_only_layers", [], None)
    config.require("decoder_sparse_step", 1)
    hidden = config.size("hidden_size")
    full = _blocks.attention(config, bias=config.flag("attention_bias"), qk_norm=True, gated=True)
    linear = recurrence(
        hidden,
        heads=config.size("linear_num_value_heads"),
        head_dim=config.size("linear_value_head_dim"),
        groups=config.size("linear_num_key_heads"),
        state_dim=config.size("linear_key_head_dim"),
        kernel=config.size("linear_conv_kernel_dim"),
        number_bytes=4 if config.fields.get("mamba_ssm_dtype") == "float32" else 2,
        delta=True,
    )
    if model_type == "qwen3_next":
        joined = fused(linear.projections, "in_proj_qkvz", "in_proj_qkv", "in_proj_z")
        linear = replace(linear, projections=fused(joined, "in_proj_ba", "in_proj_b", "in_proj_a"))
    if model_type == "qwen3_5":
        ffn = _blocks.dense(config)
    else:
        shared = config.size("shared_expert_intermediate_size")
        ffn = _blocks.experts(config, "moe_intermediate_size", shared_width=shared)
        ffn = replace(ffn, router_params=ffn.router_params + hidden)  # The shared expert's gate.
    period = _blocks.optional(config, "full_attention_interval", 4)
    kinds = _blocks.is_full_attention(config, "linear_attention", period)
    return _blocks.stack(config, [full if is_full else linear for is_full in kinds], ffn)


LAYERS = {
    ("qwen3_next", "qwen3_5", "qwen3_5_moe"): layers,
}
