"""The layers of Nemotron-H and Nemotron 3, each one block: Mamba-2, attention, ungated FFN or MoE."""

from dataclasses import replace
from typing import Any, cast

from libra.cost.families import blocks as _blocks
from libra.cost.layers import FeedForward, Layer, Mixer, dense, recurrence
from libra.cost.model_config import ModelConfig

_LETTERS = {
    "mamba": "M",
    "linear_attention": "M",
    "attention": "*",
    "full_attention": "*",
    "mlp": "-",
    "moe": "E",
}


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder layers that the config describes."""
    pattern = _pattern(config)
    made = {letter: _layer(config, letter) for letter in dict.fromkeys(pattern)}
    return [made[letter] for letter in pattern]


def _pattern(config: ModelConfig) -> str:
    key = _blocks.first_key(config, "hybrid_override_pattern", "layers_block_type")
    pattern: Any = config.fields.get(key)
    if isinstance(pattern, list):
        pattern = "".join(_LETTERS.get(str(kind), "?") for kind in cast(list[Any], pattern))
    if not isinstance(pattern, str) or not pattern or set(pattern) - set("M*-E"):
        config.refuse(key, "must give each layer as M (mamba), * (attention), - (mlp) or E (moe)")
    if config.fields.get("num_hidden_layers", len(pattern)) != len(pattern):
        config.refuse(key, f"has {len(pattern)} layers, but num_hidden_layers differs; correct one of them")
    return pattern


def _layer(config: ModelConfig, letter: str) -> Layer:
    hidden, mixer, ffn = config.size("hidden_size"), Mixer(), FeedForward()
    if letter == "M":
        mixer = recurrence(
            hidden,
            heads=config.size("mamba_num_heads"),
            head_dim=config.size("mamba_head_dim"),
            groups=config.size(_blocks.first_key(config, "n_groups", "mamba_n_groups")),
            state_dim=config.size("ssm_state_size"),
            kernel=config.size(_blocks.first_key(config, "conv_kernel", "mamba_d_conv")),
            number_bytes=4 if config.fields.get("mamba_ssm_cache_dtype", "float32") == "float32" else 2,
            delta=False,
        )
    elif letter == "*":
        head_dim = config.size(_blocks.first_key(config, "head_dim", "attention_head_dim"))
        mixer = _blocks.attention(config.with_fields(config.fields | {"head_dim": head_dim}))
    elif letter == "-":
        ffn = dense(hidden, config.size("intermediate_size"), gated=False)
    else:
        shared = config.size("moe_shared_expert_intermediate_size")
        ffn = _blocks.experts(config, "moe_intermediate_size", shared_width=shared, gated=False)
        # The experts operate in a narrower latent space.
        if latent := _blocks.optional(config, "moe_latent_size"):
            ffn = replace(
                ffn, params=ffn.params + 2 * hidden * latent, expert_params=2 * latent * ffn.expert_width
            )
    return Layer(mixer, ffn, hidden, num_blocks=1)


LAYERS = {
    ("nemotron_h",): layers,
}
