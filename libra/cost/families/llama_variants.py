"""The layers of families that differ little from Llama's: Mistral, gpt-oss, MiniMax-M2, OLMo and Phi."""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer, fused
from libra.cost.model_config import ModelConfig


def _mistral_layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the layers of Mistral, Ministral and Mixtral: Llama's, with optional sliding windows and experts."""
    full = _blocks.attention(config)
    sliding = replace(full, window=_blocks.optional(config, "sliding_window"))
    kinds = _blocks.is_full_attention(config, "sliding_attention", 0)
    ffn = _blocks.experts(config, "intermediate_size") if model_type == "mixtral" else _blocks.dense(config)
    return _blocks.stack(config, [full if is_full else sliding for is_full in kinds], ffn)


def _gpt_oss_layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the layers of gpt-oss: alternating sliding and full attention with sinks, and experts with biases."""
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


def _minimax_layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the layers of MiniMax-M2 to M2.7: full attention with QK norm across all heads, and routed experts."""
    config.require("shared_intermediate_size", 0, None)
    mixer = _blocks.attention(config, qk_norm=True)
    mixer = replace(mixer, norm_params=(mixer.heads + mixer.kv_heads) * mixer.kv_width // 2)
    return _blocks.stack(config, mixer, _blocks.experts(config, "intermediate_size"))


def _olmo_layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the layers of OLMo 2 and 3: QK norm across all heads, and in OLMo 3 mostly sliding windows."""
    config.require("attention_bias", False)
    full = _blocks.attention(config, qk_norm=True)
    full = replace(full, norm_params=(full.heads + full.kv_heads) * full.kv_width // 2)
    sliding = replace(full, window=_blocks.optional(config, "sliding_window"))
    kinds = _blocks.is_full_attention(config, "sliding_attention", 4 if model_type == "olmo3" else 1)
    return _blocks.stack(config, [full if is_full else sliding for is_full in kinds], _blocks.dense(config))


def _phi_layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the layers of Phi-3 and Phi-4: Llama's, with fused QKV and fused gate and up projections."""
    window = _blocks.optional(config, "sliding_window")
    if window >= _blocks.optional(config, "max_position_embeddings", window + 1):
        window = 0
    mixer = _blocks.attention(config, window=window)
    mixer = replace(mixer, projections=fused(mixer.projections, "qkv_proj", "q_proj", "k_proj", "v_proj"))
    return _blocks.stack(config, mixer, _blocks.fused_dense(config))


LAYERS = {
    ("mistral", "ministral", "ministral3", "mixtral"): _mistral_layers,
    ("gpt_oss",): _gpt_oss_layers,
    ("minimax_m2",): _minimax_layers,
    ("olmo2", "olmo3"): _olmo_layers,
    ("phi3",): _phi_layers,
}
