"""The causal state of a tool return: which tool answered, how much came back, and how the call ended.

Exit codes decide the outcome (`ToolStatus`): the word "error" in a successful answer is no failure. Switched-off
parts read as `ANY` in every state, which is how their worth is measured.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from libra.core.ids import ToolStatus

ANY: Final = "*"
"""What a switched-off part of a state reads as."""

CHARACTERS_PER_TOKEN: Final = 4.0
"""Rule of thumb for English text and code, for limits that are given in characters (data card D1 counts the same)."""


class CausalState(NamedTuple):
    """tool: any text. payload: small, medium or large. status: success, failure or timeout. Each may be `ANY`."""

    tool: str
    payload: str
    status: str


@dataclass(frozen=True, slots=True)
class SignalConfig:
    """What a causal state is made of.

    small_tokens, large_tokens: a payload of up to `small_tokens` is small, up to `large_tokens` medium, else large.
    tool, outcome, payload: whether the state tells these apart.
    """

    small_tokens: float = 500
    large_tokens: float = 5000
    tool: bool = True
    outcome: bool = True
    payload: bool = True

    def __post_init__(self) -> None:
        if not 0 <= self.small_tokens <= self.large_tokens:
            raise ValueError(
                f"payload limits must increase: 0 <= small <= large, got small_tokens={self.small_tokens}, "
                f"large_tokens={self.large_tokens}"
            )


class Signals:
    """Causal states under one configuration. Equal returns give the identical object."""

    def __init__(self, config: SignalConfig) -> None:
        self._config = config
        self._known: dict[tuple[str, str, str], CausalState] = {}

    def state(self, tool: str, status: ToolStatus | str, payload_tokens: int) -> CausalState:
        """The state of one return. payload_tokens: >= 0."""
        config = self._config
        if not config.payload:
            size = ANY
        elif payload_tokens <= config.small_tokens:
            size = "small"
        elif payload_tokens <= config.large_tokens:
            size = "medium"
        else:
            size = "large"
        key = (tool if config.tool else ANY, size, str(status) if config.outcome else ANY)
        known = self._known.get(key)
        if known is None:
            known = self._known[key] = CausalState(*key)
        return known
