"""Readers for the layer blocks that several model families describe with the same `config.json` keys."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from libra.cost import layers
from libra.cost.layers import FeedForward, Layer, Mixer
from libra.cost.model_config import ModelConfig

_MAX_LAYERS = 10_000


def num_layers(config: ModelConfig) -> int:
    """Return the number of decoder layers, excluding multi-token prediction layers."""
    count = config.size("num_hidden_layers")
    if count > _MAX_LAYERS:
        config.refuse("num_hidden_layers", f"must be at most {_MAX_LAYERS:,}, not {count:,}")
    return count


def optional(config: ModelConfig, key: str, default: int = 0) -> int:
    """Return the integer at `key`, which is 0 if the value is null and `default` if the key is absent."""
    value = config.fields.get(key, default)
    return 0 if value is None or value == 0 else config.size(key) if key in config.fields else default


def first_key(config: ModelConfig, *keys: str) -> str:
    """Return the first of the alternative `keys` that is set in the config, or `keys[0]` if none is."""
    return next((key for key in keys if config.fields.get(key) is not None), keys[0])


def per_layer(config: ModelConfig, key: str, known: Sequence[str], default: list[str]) -> list[str]:
    """Return the per-layer list at `key`, whose entries must be in `known`, or `default` if it is absent."""
    value: Any = config.fields.get(key)
    if value is None:
        return default
    if not isinstance(value, list) or len(cast(list[Any], value)) != len(default):
        config.refuse(key, f"must be a list with an entry for each of the {len(default)} layers")
    for kind in cast(list[Any], value):
        if kind not in known:
            config.refuse_kind(key, f"{str(kind)[:40]} is not supported", f"supported: {', '.join(known)}")
    return cast(list[str], value)


def is_full_attention(config: ModelConfig, other: str, period: int) -> list[bool]:
    """Return whether each layer uses full attention rather than the `other` type, from `layer_types`.

    If that key is absent, every `period`-th layer does, or none if `period` is 0.
    """
    default = [
        "full_attention" if period and (i + 1) % period == 0 else other for i in range(num_layers(config))
    ]
    return [kind != other for kind in per_layer(config, "layer_types", ("full_attention", other), default)]


def attention(
    config: ModelConfig, *, bias: bool = False, qk_norm: bool = False, gated: bool = False, window: int = 0
) -> Mixer:
    """Return the grouped-query attention block that the config describes."""
    hidden, heads = config.size("hidden_size"), config.size("num_attention_heads")
    kv_heads = config.size("num_key_value_heads")
    if heads % kv_heads:
        config.refuse("num_key_value_heads", f"{kv_heads} must divide {heads} attention heads")
    head_dim = optional(config, "head_dim") or max(1, hidden // heads)
    return layers.attention(
        hidden, heads, kv_heads, head_dim, bias=bias, qk_norm=qk_norm, gated=gated, window=window
    )


def latent_attention(config: ModelConfig) -> Mixer:
    """Return the multi-head latent attention block that the config describes."""
    if "q_lora_rank" not in config.fields:
        config.refuse("q_lora_rank", "is missing", "use a complete config.json")
    return layers.latent_attention(
        config.size("hidden_size"),
        config.size("num_attention_heads"),
        q_rank=optional(config, "q_lora_rank"),
        kv_rank=config.size("kv_lora_rank"),
        nope_dim=config.size("qk_nope_head_dim"),
        rope_dim=config.size("qk_rope_head_dim"),
        value_dim=config.size("v_head_dim"),
    )


def dense(config: ModelConfig) -> FeedForward:
    """Return the gated dense FFN that the config describes."""
    return layers.dense(config.size("hidden_size"), config.size("intermediate_size"))


def fused_dense(config: ModelConfig) -> FeedForward:
    """Return a gated FFN whose gate and up projections are fused into one matrix."""
    ffn = dense(config)
    return replace(ffn, projections=layers.fused(ffn.projections, "gate_up_proj", "gate_proj", "up_proj"))


def experts(config: ModelConfig, width_key: str, *, shared_width: int = 0, gated: bool = True) -> FeedForward:
    """Return the config's MoE block, reading the expert width from `width_key`."""
    count_key = first_key(config, "num_local_experts", "n_routed_experts", "num_experts")
    chosen_key = first_key(config, "num_experts_per_tok", "top_k_experts")
    count, chosen = config.size(count_key), config.size(chosen_key)
    if chosen > count:
        config.refuse(chosen_key, f"must be at most {count_key}, {count}")
    hidden, width = config.size("hidden_size"), config.size(width_key)
    return layers.experts(hidden, width, count, chosen, shared_width=shared_width, gated=gated)


def dense_then_experts(config: ModelConfig) -> list[FeedForward]:
    """Return each layer's FFN, DeepSeek-style: `first_k_dense_replace` dense layers, then MoE layers.

    The MoE layers have routed and shared experts.
    """
    config.require("moe_layer_freq", 1)
    shared = optional(config, "n_shared_experts", 1) * config.size("moe_intermediate_size")
    routed = experts(config, "moe_intermediate_size", shared_width=shared)
    if "first_k_dense_replace" not in config.fields and "mlp_layer_types" not in config.fields:
        config.refuse("first_k_dense_replace", "is missing", "use a complete config.json")
    first = optional(config, "first_k_dense_replace")
    default = ["dense" if i < first else "sparse" for i in range(num_layers(config))]
    kinds = per_layer(config, "mlp_layer_types", ("dense", "sparse"), default)
    return [dense(config) if kind == "dense" else routed for kind in kinds]


def stack(
    config: ModelConfig, mixers: Mixer | list[Mixer], ffns: FeedForward | list[FeedForward], norms: int = 2
) -> list[Layer]:
    """Combine token mixers and FFNs into decoder layers, each with `norms` norms.

    A single block in place of a list is used for every layer.
    """
    count, norm_params = num_layers(config), norms * config.size("hidden_size")
    pairs = zip(
        mixers if isinstance(mixers, list) else [mixers] * count,
        ffns if isinstance(ffns, list) else [ffns] * count,
        strict=True,
    )
    return [Layer(mixer, ffn, norm_params) for mixer, ffn in pairs]
