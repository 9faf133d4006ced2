"""The layers of the GLM models.

This covers GLM-4 (dense), GLM-4.5 to 4.7 (MoE), GLM-4.7-Flash (latent attention) and GLM-5 (sparse latent
attention).
"""

from libra.cost.families import blocks as _blocks
from libra.cost.families import deepseek
from libra.cost.layers import Layer
from libra.cost.model_config import ModelConfig

MODEL_TYPES = ("glm", "glm4", "glm4v", "glm4_moe", "glm4v_moe", "glm4_moe_lite", "glm_moe_dsa")


def layers(config: ModelConfig, model_type: str) -> list[Layer]:
    """Return the decoder layers of the GLM model that the config describes."""
    if "moe" not in model_type:
        mixer = _blocks.attention(config, bias=config.flag("attention_bias"))
        return _blocks.stack(
            config, mixer, _blocks.fused_dense(config), norms=2 if model_type == "glm" else 4
        )
    if model_type == "glm_moe_dsa":
        mixers = deepseek.sparse_attention(config)
    elif model_type == "glm4_moe_lite":
        mixers = _blocks.latent_attention(config)
    else:
        mixers = _blocks.attention(
            config, bias=config.flag("attention_bias"), qk_norm=config.flag("use_qk_norm")
        )
    return _blocks.stack(config, mixers, _blocks.dense_then_experts(config))
