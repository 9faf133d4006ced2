"""Model loading with transformers, configured to match what the rollout engines compute."""

from pathlib import Path
from typing import Any

from libra.config.executor.trainer import TrainerConfig


def long_ropes(described: Any, longest: int) -> list[dict[str, Any]]:
    """Return the LongRoPE settings that make vLLM use long-context factors for every sequence.

    vLLM does so if `longest`, the maximum sequence length, exceeds the original context in the model config
    `described`. transformers would instead choose the factors per micro-batch.
    """
    rope = getattr(described.get_text_config(), "rope_parameters", None) or {}
    found = [each for each in (rope, *rope.values()) if isinstance(each, dict) and "long_factor" in each]
    return [each for each in found if longest > each["original_max_position_embeddings"]]


def from_pretrained(folder: str | Path, config: TrainerConfig, dtype: Any) -> tuple[Any, dict[str, Any]]:
    """Load a transformers model and return it with the report of missing and mismatched weights."""
    import transformers  # Megatron ranks need it only for the final model.

    transformers.logging.disable_progress_bar()
    options: dict[str, Any] = {"trust_remote_code": config.trust_remote_code, "local_files_only": True}
    model_config: Any = transformers.AutoConfig.from_pretrained(folder, **options)
    for rope in long_ropes(model_config, config.max_seq_length_tokens):
        rope |= {key.replace("long_", "short_"): rope[key] for key in rope if key.startswith("long_")}
    is_remote = config.trust_remote_code and getattr(model_config, "auto_map", None)
    is_wrapper = model_config.get_text_config() is not model_config
    # The Auto class may drop a multimodal model's towers, and with them its weight names.
    kind: Any = (
        getattr(transformers, model_config.architectures[0], None) if is_wrapper and not is_remote else None
    )
    if getattr(kind, "config_class", None) is not type(model_config):
        kind = transformers.AutoModelForCausalLM
    options |= {"config": model_config, "output_loading_info": True, "ignore_mismatched_sizes": True}
    return kind.from_pretrained(folder, dtype=dtype, **options)
