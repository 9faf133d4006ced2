"""What a job's lengths need to know about its model: the longest context, and whether it thinks."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.cost.hardware import catalogue_name, find_model
from libra.cost.model_config import ModelConfig, is_model_path
from libra.job.deriving.model import trained_folder
from libra.job.spec.spec import Spec

_CONTEXTS: Final = {
    "Qwen2.5-Math": 4096,
    "SmolLM2|Llama-3-|Moonlight": 8192,
    "DeepSeek-V3|DeepSeek-R1(?!-Distill)": 163_840,
    "R1-Distill|Llama-3|Kimi-K2|GLM-4.5|gpt-oss|gemma-3": 131_072,
    "Qwen2.5|Qwen3-.*-Base|Mistral-7B|Mixtral-8x7B": 32_768,
    "Qwen3-Coder|Qwen3-Next|Qwen3-VL|Qwen3.5|Qwen3-.*-2507|gemma-4|Nemotron-3": 262_144,
    "Qwen3|QwQ": 40_960,
    "Mixtral-8x22B": 65_536,
    "MiniMax-M2": 196_608,
    "GLM-": 202_752,
}
"""The `max_position_embeddings` of the catalogue's families, by the first pattern that a model's name matches."""
_USUAL_CONTEXT: Final = 32_768
_THINKING: Final = re.compile(r"Qwen3(?!-Coder|-tiny)|QwQ|-R1\b|GLM-|gpt-oss|MiniMax-M|Nemotron-3|Thinking")
_TEMPLATE_FILES: Final = ("chat_template.jinja", "tokenizer_config.json")


def stated_context(spec: Spec) -> int:
    """Return the longest context that the model's `config.json` allows, or 0 if that file is not at hand."""
    simulated = spec.experiment.model_arch_config
    with suppress(UserError):
        if folder := trained_folder(spec):
            return ModelConfig.read(folder, quantized=True).longest_context()
    with suppress(UserError):
        if isinstance(simulated, dict):
            return ModelConfig(simulated, Path()).longest_context()
        if simulated and is_model_path(simulated):
            return ModelConfig.read(Path(simulated), quantized=True).longest_context()
    return 0


def longest_context(spec: Spec) -> int:
    """Return the model's longest context, from its `config.json` or else from its family."""
    known = (
        tokens for name in _names(spec) for pattern, tokens in _CONTEXTS.items() if re.search(pattern, name)
    )
    return stated_context(spec) or next(known, _USUAL_CONTEXT)


def thinks(spec: Spec) -> bool:
    """Return whether the model reasons before it answers, judging by its family or its chat template."""
    if (spec.executor.chat_template_kwargs or {}).get("enable_thinking") is False:
        return False
    if folder := trained_folder(spec):
        templates = (folder / name for name in _TEMPLATE_FILES)
        if any(each.is_file() and b"enable_thinking" in each.read_bytes() for each in templates):
            return True
    return any(map(_THINKING.search, _names(spec)))


def _names(spec: Spec) -> list[str]:
    """Return the trained model's name, and the catalogue's name for its shape."""
    names = [Path(spec.executor.model_path or "").name]
    for reference in filter(None, (str(trained_folder(spec) or ""), spec.experiment.model_arch_config)):
        if isinstance(reference, str) and not is_model_path(reference):
            return [*names, reference]
        with suppress(UserError):
            model = find_model(reference)
            return [*names, catalogue_name(model) or model.name]
    return names
