"""The layers of DeepSeek-V2 to V3.2, Kimi K2, Moonlight and the GLM models.

DeepSeek's models use latent attention, with a few dense layers followed by MoE layers.

The GLM models are GLM-4 (dense), GLM-4.5 to 4.7 (MoE), GLM-4.7-Flash (latent attention) and
GLM-5 (sparse latent attention).
"""

from dataclasses import replace

from libra.cost.families import blocks as _blocks
from libra.cost.layers import Layer, Mixer, with_indexer
from libra.cost.model_config import ModelConfig


def _deepseek_layers(config: ModelConfig, model_type: str) -> list[Layer]:
    mixers = _sparse_attention(config) if model_type == "deepseek_v32" else _blocks.latent_attention(config)
    return _blocks.stack(config, mixers, _blocks.dense_then_experts(config))


def _sparse_attention(config: ModelConfig) -> list[Mixer]:
    """Return each layer's sparse latent attention block, whose indexer selects the tokens to attend to.

    A layer marked `shared` in `indexer_types` reuses an earlier indexer's selection.
    """
    latent = _blocks.latent_attention(config)
    own = with_indexer(
        latent,
        config.size("hidden_size"),
        q_rank=config.size("q_lora_rank"),
        heads=config.size("index_n_heads"),
        head_dim=config.size("index_head_dim"),
        top_k=config.size("index_topk"),
    )
    if config.fields.get("indexer_types") is None:
        config.require("index_topk_freq", 1)
        config.require("index_topk_pattern", None)
    kinds = _blocks.per_layer(
        config, "indexer_types", ("full", "shared"), ["full"] * _blocks.num_layers(config)
    )
    shared = replace(latent, window=own.window, is_sparse=True)
    return [own if kind == "full" else shared for kind in kinds]


def _glm_layers(config: ModelConfig, model_type: str) -> list[Layer]:
    if "moe" not in model_type:
        mixer = _blocks.attention(config, bias=config.flag("attention_bias"))
        return _blocks.stack(
            config, mixer, _blocks.fused_dense(config), norms=2 if model_type == "glm" else 4
        )
    if model_type == "glm_moe_dsa":
        mixers = _sparse_attention(config)
    elif model_type == "glm4_moe_lite":
        mixers = _blocks.latent_attention(config)
    else:
        mixers = _blocks.attention(
            config, bias=config.flag("attention_bias"), qk_norm=config.flag("use_qk_norm")
        )
    return _blocks.stack(config, mixers, _blocks.dense_then_experts(config))


LAYERS = {
    ("deepseek_v2", "deepseek_v3", "deepseek_v32", "kimi_k2"): _deepseek_layers,
    ("glm", "glm4", "glm4v", "glm4_moe", "glm4v_moe", "glm4_moe_lite", "glm_moe_dsa"): _glm_layers,
}
