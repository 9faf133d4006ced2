"""Estimates the context that the turns of a real job's episodes take, from the limits of its environment."""

from math import ceil, prod
from typing import Final, NamedTuple

from libra.config.document import Document
from libra.config.job._episodes import BUILT_IN, real_limits
from libra.config.job._origins import given_size
from libra.config.unchecked import value_at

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
