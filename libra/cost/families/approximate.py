"""An approximation of an unsupported architecture, from the config keys that most models share."""

import re
from dataclasses import replace
from typing import Any, cast

from libra.cost.families import blocks as _blocks
from libra.cost.layers import FeedForward, Layer
from libra.cost.model_config import ModelConfig

_EXPERT_COUNTS = ("num_local_experts", "n_routed_experts", "num_experts")
UNDERSTOOD = {
    *_EXPERT_COUNTS,
    *("architectures", "model_type", "vocab_size", "tie_word_embeddings", "hidden_size", "num_hidden_layers"),
    *("num_attention_heads", "num_key_value_heads", "head_dim", "attention_bias", "sliding_window"),
    *(
        "q_lora_rank",
        "kv_lora_rank",
        "qk_nope_head_dim",
        "qk_rope_head_dim",
        "v_head_dim",
        "use_sliding_window",
    ),
    *("intermediate_size", "moe_intermediate_size", "num_experts_per_tok", "first_k_dense_replace"),
    *("n_shared_experts", "shared_expert_intermediate_size", "quantization_config"),
}
_COSTLESS = re.compile(
    r"^_|token_id|dtype|dropout|pdrop|_eps|rope|rotary|initializer|_version|auto_map|use_cache|max_position|"
    r"_act(ivation)?$|loss|output_router|norm_topk|scaling_factor|scoring_func|pretraining_tp"
)
_KINDS = ("full_attention", "sliding_attention")


def ignored_keys(config: ModelConfig) -> list[str]:
    """Return the config keys that may affect cost but that the approximate architecture ignores."""
    known = UNDERSTOOD | ({"layer_types"} if set(_layer_types(config)) <= set(_KINDS) else set[str]())
    return [
        key
        for key, value in config.fields.items()
        if key not in known and value not in (None, False, []) and not _COSTLESS.search(key)
    ]


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return approximate layers with grouped-query or latent attention, and a gated FFN or experts."""
    if config.fields.get("num_key_value_heads") is None:
        config = config.with_fields(
            config.fields | {"num_key_value_heads": config.size("num_attention_heads")}
        )
    if config.fields.get("kv_lora_rank"):
        full = _blocks.latent_attention(config)
    else:
        full = _blocks.attention(config, bias=config.flag("attention_bias"))
    slides = config.fields.get("use_sliding_window", True)
    sliding = replace(full, window=_blocks.optional(config, "sliding_window") if slides else 0)
    count, kinds = _blocks.num_layers(config), _layer_types(config)
    if len(kinds) != count:
        kinds = ["sliding_attention"] * count
    mixers = [sliding if kind == "sliding_attention" else full for kind in kinds]
    return _blocks.stack(config, mixers, _feed_forwards(config, count))


def _layer_types(config: ModelConfig) -> list[str]:
    kinds: Any = config.fields.get("layer_types")
    return list(map(str, cast(list[Any], kinds))) if isinstance(kinds, list) else []


def _feed_forwards(config: ModelConfig, count: int) -> list[FeedForward]:
    if not any(config.fields.get(key) for key in _EXPERT_COUNTS):
        return [_blocks.dense(config)] * count
    width_key = _blocks.first_key(config, "moe_intermediate_size", "intermediate_size")
    shared = _blocks.optional(config, "shared_expert_intermediate_size")
    shared = shared or _blocks.optional(config, "n_shared_experts") * config.size(width_key)
    routed = _blocks.experts(config, width_key, shared_width=shared)
    first = _blocks.optional(config, "first_k_dense_replace")
    return [_blocks.dense(config) if i < first else routed for i in range(count)]
