"""The conversion of a `config.json` into the fields of `Model`, for all supported model families.

A family module's `LAYERS` maps model types to the function that reads their layers, and is collected in
`_LAYERS`. Llama, Qwen2 and Qwen3, which the Megatron backend can train, are read by `ModelConfig.model_fields`.
"""

import difflib
import re
from typing import Any, Final, NoReturn, cast

from libra.core.errors import UserError
from libra.cost.families import approximate, deepseek, gemma, llama_variants, nemotron_h, qwen3_next
from libra.cost.layers import Layer
from libra.cost.model_config import QUANTIZATION_KEYS, ModelConfig

_LAYERS: Final = {
    model_type: layers
    for family in (deepseek, gemma, llama_variants, nemotron_h, qwen3_next)
    for model_types, layers in family.LAYERS.items()
    for model_type in model_types
}
_TRAINABLE: Final = {
    **{name: name for name in ("llama", "qwen2", "qwen3", "qwen3_moe")},
    **{"qwen2_vl": "qwen2", "qwen2_5_vl": "qwen2", "qwen3_vl": "qwen3", "qwen3_vl_moe": "qwen3_moe"},
}
"""The model types whose language model matches a family that the Megatron backend trains, mapped to that family."""
_BY_CLASS: Final = {name.replace("_", ""): name for name in (*_TRAINABLE, *_LAYERS)}


def model_fields(config: ModelConfig, name: str, *, is_approximate: bool = False) -> dict[str, Any]:
    """Return the arguments for `Model` that describe the language model in a `config.json`.

    Raises:
        UserError: If the config is invalid or unsupported. The message gives the file and field.
    """
    text = text_part(config)
    own: dict[str, Any] = {"name": name, "weight_dtype": _weight_dtype(text), "kv_dtype": _kv_dtype(text)}
    own["has_mtp_head"] = has_mtp_head(text)
    if is_approximate:
        ignored = ", ".join(approximate.ignored_keys(text))
        note = f"{name} is modelled by an approximate shape" + (f" that ignores {ignored}" if ignored else "")
        return _fields(text, approximate.layers(text, "")) | own | {"caveat": note}
    model_type = _model_type(text)
    if model_type in _TRAINABLE:
        dropped = ("architectures", *QUANTIZATION_KEYS)
        plain = {key: value for key, value in text.fields.items() if key not in dropped}
        return text.with_fields(plain | {"model_type": _TRAINABLE[model_type]}).model_fields() | own
    text = text.with_fields(gemma.DEFAULTS.get(model_type, {}) | text.fields)
    return _fields(text, _LAYERS[model_type](text, model_type)) | own


def has_mtp_head(text: ModelConfig) -> bool:
    """Return whether the model has a multi-token prediction head.

    Qwen3-Next has one, although its config does not say so.
    """
    keys = ("num_nextn_predict_layers", "mtp_num_hidden_layers")
    return any(map(text.fields.get, keys)) or text.fields.get("model_type") == "qwen3_next"


def text_part(config: ModelConfig) -> ModelConfig:
    """Return the language model section of a multimodal config, or `config` itself if there is none."""
    for key in ("text_config", "llm_config", "language_config"):
        if config.fields.get(key):
            text = config.section(key)
            inherited = ("model_type", "tie_word_embeddings", *QUANTIZATION_KEYS)
            return text.with_fields(
                {k: config.fields[k] for k in inherited if k in config.fields} | text.fields
            )
    return config


def check_overrides(given: dict[str, Any], base: dict[str, Any]) -> None:
    """Raise `UserError` for a probable typo: a key in `given` unknown to both the `base` config and Libra."""
    known = sorted({*base, *approximate.UNDERSTOOD, *QUANTIZATION_KEYS, "approximate", "layer_types"})
    for key in given:
        if key not in known:
            close = difflib.get_close_matches(key, known, n=1)
            hint = f"did you mean {close[0]}?" if close else "use the keys of the base's config.json"
            raise UserError(f"{key[:40]}: unknown key; {hint}")


def _model_type(config: ModelConfig) -> str:
    """Return the model type from `architectures`, as engines do, or otherwise from `model_type`."""
    named, given = config.fields.get("architectures"), config.fields.get("model_type")
    model_type = None if given is None else str(given).removesuffix("_text")
    if not isinstance(named, list) or not named:
        if model_type is None:
            config.refuse("architectures", "is missing, and so is model_type; use a complete config.json")
        if model_type not in _BY_CLASS.values():
            _reject_unknown(config, "model_type", str(given))
        return model_type
    name = str(cast(list[Any], named)[0])
    match = re.fullmatch(r"(\w+)For(CausalLM|ConditionalGeneration)", name)
    found = _BY_CLASS.get(match[1].replace("_", "").lower()) if match else None
    if found is None:
        _reject_unknown(config, "architectures", name)
    same_family = found in _LAYERS and _LAYERS.get(model_type or "") is _LAYERS[found]
    if model_type not in (None, found) and not same_family:
        config.refuse("model_type", f"{given} does not match architectures {name}; correct one of them")
    return model_type or found


def _reject_unknown(config: ModelConfig, key: str, value: str) -> NoReturn:
    ignored = approximate.ignored_keys(config)
    shown = ", ".join(each[:40] for each in ignored[:12]) + (
        f" and {len(ignored) - 12} more" * (len(ignored) > 12)
    )
    config.refuse_kind(
        key,
        f"{value[:60]} is not supported"
        + (f", and these keys were not understood: {shown}" if ignored else ""),
        "to simulate the nearest shape, set model_arch_config: {base: PATH_OR_HUB_ID, approximate: true}",
    )


def _weight_dtype(config: ModelConfig) -> str:
    """Return the weight format from a transformers, ModelOpt or compressed-tensors quantization config."""
    key = next((key for key in QUANTIZATION_KEYS if config.fields.get(key) is not None), None)
    if key is None:
        return "bf16"
    section = config.section(key)
    method = str(section.fields.get("quant_algo") or section.fields.get("quant_method")).lower()
    groups = section.section("config_groups")
    formats = [groups.section(group).section("weights").fields for group in groups.fields]
    is_float8 = formats and all((each.get("type"), each.get("num_bits")) == ("float", 8) for each in formats)
    if "fp8" in method or is_float8:
        return "fp8"
    is_int4 = formats and all((each.get("type"), each.get("num_bits")) == ("int", 4) for each in formats)
    if is_int4 and _quantizes_only_experts(config, section):
        return "int4"
    if method not in ("mxfp4", "int4"):
        config.refuse_kind(
            key,
            f"{method[:40]} is not supported, only fp8, mxfp4 and INT4 experts are",
            f"to simulate the model in bfloat16, set model_arch_config: {{base: PATH_OR_HUB_ID, {key}: null}}",
        )
    return method


def _quantizes_only_experts(config: ModelConfig, quantization: ModelConfig) -> bool:
    """Return whether this is an MoE model whose quantization config skips the attention layers.

    Only the `ignore` list of compressed-tensors is checked.
    """
    has_experts = any(map(config.fields.get, ("n_routed_experts", "num_experts", "num_local_experts")))
    return has_experts and "self_attn" in str(quantization.fields.get("ignore"))


def _kv_dtype(config: ModelConfig) -> str:
    """Return the KV cache dtype, which vLLM sets to FP8 if the checkpoint was calibrated for it."""
    section = config.section("quantization_config").fields
    return "fp8" if section.get("kv_cache_quant_algo") == "FP8" or section.get("kv_cache_scheme") else "bf16"


def _fields(config: ModelConfig, layers: list[Layer]) -> dict[str, Any]:
    """Return the arguments for `Model` from a list of layers.

    Head counts and sizes come from the first attention layer. The FFN width is that of a routed expert, or of
    the widest FFN in a dense model.
    """
    mixer = next((layer.mixer for layer in layers if layer.mixer.kv_width), None)
    if mixer is None:
        config.refuse_kind("num_hidden_layers", "a model without an attention layer is not supported")
    ffn = max((layer.ffn for layer in layers), key=lambda ffn: (ffn.num_experts, ffn.width))
    return {
        "num_layers": len(layers),
        "hidden": config.size("hidden_size"),
        "num_heads": mixer.heads,
        "num_kv_heads": mixer.kv_heads,
        "head_dim": mixer.kv_width // 2,
        "ffn": ffn.expert_width or ffn.width,
        "num_experts": ffn.num_experts,
        "experts_per_token": ffn.experts_per_token,
        "vocabulary": config.size("vocab_size"),
        "tied_embeddings": config.flag("tie_word_embeddings"),
        "qkv_bias": False,
        "qk_norm": False,
        "source": config.source,
        "layers": tuple(layers),
    }
