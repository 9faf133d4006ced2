"""Estimates the context that a real task needs, lists those that Libra may choose, and warns of a short one."""

from contextlib import suppress
from math import ceil, prod
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from libra.config.document import Document
from libra.config.job._episodes import BUILT_IN, real_limits
from libra.config.job._executor_block import executor_settings
from libra.config.job._origins import given_size
from libra.config.unchecked import value_at
from libra.core.errors import UserError
from libra.cost.model_config import ModelConfig

PROMPT_TOKENS: Final = 2048
"""What a chosen context allows for the first prompt."""
_CHARACTERS_PER_TOKEN: Final = 3
"""Fewer than the four of English text, since code and logs take more tokens."""
_SHORT_TURN_TOKENS: Final = 256
_SHORT_RESULT_TOKENS: Final = 512
_ALL_RESULTS_TOKENS: Final = 32_768
"""Few of an episode's results reach their limit, so a chosen context allows at most this for all of them."""
_TASKS: Final = "workload.environment"
_OUTPUT: Final = ("sandbox.output_limit_bytes", 16_384)
RESULT_LIMITS: Final = {
    "code_agent": (_OUTPUT,),
    "dapo_math": (_OUTPUT,),
    "r2e_gym": (_OUTPUT,),
    "search_r1": (("num_hits", 3), ("max_hit_characters", 1000)),
}
"""The keys, with their defaults, whose product bounds a tool's result in characters. A test compares them with the
environments."""
_ONE_LINE_TOKENS: Final = 32

_USUAL_MODEL_TOKENS: Final = 32_768
"""Assumed for a model whose `config.json` is not at hand, as for a name of the catalogue."""
_SHORTER_MODELS: Final = {"SmolLM2": 8192, "Qwen2.5-Math": 4096, "Llama-3-": 8192, "Moonlight": 8192}
"""The catalogue's models whose `max_position_embeddings` is less, by a part of their names on the hub."""


class TurnSizes(NamedTuple):
    """The limits of an episode. is_known: they are a built-in task's, and not assumed."""

    turns: int
    turn_tokens: int
    result_tokens: int
    is_known: bool

    @property
    def roomy_tokens(self) -> int:
        """A context for a first prompt, and for all turns and results at their limits."""
        results = min((self.turns - 1) * self.result_tokens, _ALL_RESULTS_TOKENS)
        return PROMPT_TOKENS + self.turns * self.turn_tokens + results

    @property
    def least_tokens(self) -> int:
        """A context for short turns and results, of which one result is at its limit."""
        turns = self.turns * min(self.turn_tokens, _SHORT_TURN_TOKENS)
        return turns + self.result_tokens + (self.turns - 2) * min(self.result_tokens, _SHORT_RESULT_TOKENS)


def turn_sizes(document: Document) -> TurnSizes | None:
    """Return the sizes of a real job's episodes, or None if they have one turn, as far as Libra can tell."""
    kind, limits = str(value_at(document, f"{_TASKS}.kind") or "cipher"), real_limits(document)
    turn_tokens = limits.max_turn_tokens or 0
    if kind == "agent":  # Its limit on calls is a safeguard, and its calls need not share a context.
        return TurnSizes(2, turn_tokens, _ALL_RESULTS_TOKENS, is_known=False)
    if kind not in BUILT_IN:
        turns = given_size(document, f"{_TASKS}.max_turns")
        return TurnSizes(turns, turn_tokens, _SHORT_RESULT_TOKENS, is_known=False) if turns > 1 else None
    if (turns := limits.max_turns or 1) == 1:
        return None
    return TurnSizes(turns, turn_tokens, _result_tokens(document, kind), is_known=True)


def _result_tokens(document: Document, kind: str) -> int:
    if kind not in RESULT_LIMITS or value_at(document, f"{_TASKS}.tool") == "checker":
        return _ONE_LINE_TOKENS
    characters = prod(
        given_size(document, f"{_TASKS}.{key}", default) for key, default in RESULT_LIMITS[kind]
    )
    return ceil(characters / _CHARACTERS_PER_TOKEN)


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
