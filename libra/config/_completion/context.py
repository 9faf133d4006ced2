"""Lists the contexts that Libra may choose for a real job, and warns of one that cannot hold its turns."""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

from libra.config.document import Document
from libra.config.job._episodes import real_limits
from libra.config.job._executor_block import executor_settings
from libra.config.job._origins import given_size
from libra.config.job._turn_sizes import PROMPT_TOKENS, turn_sizes
from libra.config.unchecked import value_at
from libra.core.errors import UserError
from libra.cost.model_config import ModelConfig

_USUAL_MODEL_TOKENS: Final = 32_768
"""Assumed for a model whose `config.json` is not at hand, as for a name of the catalogue."""
_SHORTER_MODELS: Final = {"SmolLM2": 8192, "Qwen2.5-Math": 4096, "Llama-3-": 8192, "Moonlight": 8192}
"""The catalogue's models whose `max_position_embeddings` is less, by a part of their names on the hub."""


def one_turn_context(document: Document) -> int:
    """Return the context for a prompt and one turn."""
    return PROMPT_TOKENS + executor_settings(document).sampling.max_new_tokens


def longer_contexts(document: Document) -> list[int]:
    """Return the context that the task's turns need within the job's limits, and then its halves.

    All are longer than that of one turn.
    """
    if (sizes := turn_sizes(document)) is None:
        return []
    bounds = [sizes.roomy_tokens, _model_tokens(document)]
    if accepted := given_size(document, "executor.trainer.max_seq_length_tokens"):
        bounds.append(accepted)
    if prompt_tokens := real_limits(document).max_prompt_tokens:
        bounds.append(prompt_tokens + sizes.turn_tokens)
    found, context, shortest = list[int](), min(bounds), one_turn_context(document)
    while context > shortest:
        found.append(context)
        context //= 2
    return found


def short_context_warnings(document: Document) -> list[str]:
    """Return a warning if even short turns would fill the context before a built-in task's last turn."""
    is_real = (
        value_at(document, "workload.kind") == "environment" and value_at(document, "executor") is not None
    )
    if not is_real or value_at(document, "executor.playback"):
        return []
    try:
        sizes, context = turn_sizes(document), real_limits(document).max_context_tokens or 0
    except UserError:  # Validation reports it.
        return []
    if sizes is None or not sizes.is_known or context >= sizes.least_tokens:
        return []
    return [
        f"warning: heterogeneous_rollout.max_model_len is {context:,}, but {sizes.turns} turns with results of up to "
        f"about {sizes.result_tokens:,} tokens need {sizes.least_tokens:,} or more, so episodes will end at a full "
        "context; raise it, or lower the task's max_turns or the size of its results"
    ]


def _model_tokens(document: Document) -> int:
    """Return the longest context that the trained model allows."""
    name, priced = str(value_at(document, "executor.model_path")), value_at(document, "model_arch_config")
    assumed = next((tokens for part, tokens in _SHORTER_MODELS.items() if part in name), _USUAL_MODEL_TOKENS)
    with suppress(UserError):
        if isinstance(priced, dict):  # The keys of a hub model outside the catalogue.
            assumed = ModelConfig(cast(dict[str, Any], priced), Path()).longest_context() or assumed
    with suppress(UserError):
        folder = document.folder_of(("executor", "model_path")) / name
        return ModelConfig.read(folder, quantized=True).longest_context() or assumed
    return assumed
