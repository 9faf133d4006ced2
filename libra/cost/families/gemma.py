"""The layers of Gemma 1 to 4.

From Gemma 2 on, they use sliding-window attention with periodic full-attention layers. Gemma 4 may add
experts alongside the dense FFN.
"""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer, Mixer, dense
from libra.cost.model_config import ModelConfig

_DEFAULTS = {"tie_word_embeddings": True, "head_dim": 256}
DEFAULTS = {
    "gemma": _DEFAULTS,
    "gemma2": _DEFAULTS,
    "gemma3": _DEFAULTS | {"vocab_size": 262_208, "num_attention_heads": 8, "num_key_value_heads": 4},
    "gemma4": _DEFAULTS | {"global_head_dim": 512, "vocab_size_per_layer_input": 262_144},
}
"""The transformers defaults for each model type, which published configs omit."""


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder layers of the Gemma model that the config describes."""
    full = _blocks.attention(config, qk_norm=model_type in ("gemma3", "gemma4"))
    ffn, norms = _blocks.dense(config), 4
    if model_type == "gemma":
        return _blocks.stack(config, full, ffn)
    config.require("use_bidirectional_attention", False, None, "vision")
    sliding = replace(full, window=config.size("sliding_window"))
    period = _blocks.optional(config, "sliding_window_pattern", 2 if model_type == "gemma2" else 6)
    kinds = _blocks.is_full_attention(config, "sliding_attention", period)
    if model_type != "gemma4":
        return _blocks.stack(config, [full if is_full else sliding for is_full in kinds], ffn, norms)
    mixers = [_global_attention(config, i) if is_full else sliding for i, is_full in enumerate(kinds)]
    if config.flag("enable_moe_block"):
        ffn, norms = _blocks.experts(config, "moe_intermediate_size", shared_width=ffn.width), 8
    stacked = _blocks.stack(config, mixers, ffn, norms)
    return _with_embeddings(config, _with_shared_kv_layers(config, stacked))


def _with_shared_kv_layers(config: ModelConfig, layers: list[Layer]) -> list[Layer]:
    """Make the last layers of a Gemma 4 E model reuse earlier layers' KV cache, and optionally widen their FFN."""
    count = _blocks.optional(config, "num_kv_shared_layers")
    if count >= len(layers):
        config.refuse("num_kv_shared_layers", f"must be below num_hidden_layers, {len(layers)}")
    first = len(layers) - count

    def sharing(layer: Layer) -> Layer:
        kept = tuple(each for each in layer.mixer.projections if each.name not in ("k_proj", "v_proj"))
        params, norm_params = sum(each.inputs * each.outputs for each in kept), layer.mixer.norm_params // 2
        mixer = replace(
            layer.mixer, params=params, norm_params=norm_params, has_own_cache=False, projections=kept
        )
        ffn = dense(config.size("hidden_size"), layer.ffn.width * (1 + config.flag("use_double_wide_mlp")))
        ffn = replace(layer.ffn, params=ffn.params, width=ffn.width, projections=ffn.projections)
        return replace(layer, mixer=mixer, ffn=ffn)

    return [*layers[:first], *map(sharing, layers[first:])]


def _with_embeddings(config: ModelConfig, layers: list[Layer]) -> list[Layer]:
    """Add a per-layer token embedding, three narrow matrices and a norm to each Gemma 4 E model layer."""
    if not (width := _blocks.optional(config, "hidden_size_per_layer_input")):
        return layers
    hidden, rows = config.size("hidden_size"), config.size("vocab_size_per_layer_input")
    return [
        replace(
            each,
            ffn=replace(each.ffn, params=each.ffn.params + 3 * hidden * width),
            norm_params=each.norm_params + hidden,
            lookup_params=rows * width,
        )
        for each in layers
    ]


def _global_attention(config: ModelConfig, index: int) -> Mixer:
    """Return the block for a Gemma 4 full-attention layer, which has wider heads than the sliding layers.

    It may reuse its keys as values, but vLLM still caches both.
    """
    keys_are_values = config.flag("attention_k_eq_v")
    own = {"head_dim": config.size("global_head_dim")}
    if keys_are_values and _blocks.optional(config, "num_global_key_value_heads"):
        own["num_key_value_heads"] = config.size("num_global_key_value_heads")
    saved = config.section("per_layer_config")  # transformers 5 saves these two keys per layer.
    for key in saved.fields:
        if key.lstrip("0") == str(index).lstrip("0"):
            own = saved.section(key).fields
    mixer = _blocks.attention(config.with_fields(config.fields | own), qk_norm=True)
    values = config.size("hidden_size") * mixer.kv_heads * mixer.kv_width // 2
    projections = tuple(each for each in mixer.projections if each.name != "v_proj" or not keys_are_values)
    return replace(mixer, params=mixer.params - values * keys_are_values, projections=projections)


LAYERS = {
    ("gemma", "gemma2", "gemma3", "gemma4"): layers,
}
