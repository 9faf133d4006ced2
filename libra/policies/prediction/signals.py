"""Classification of a tool result by tool name, output size and status (its "causal state").

Exit codes decide the status (`ToolStatus`), so the word "error" in a successful result is not a failure. For
ablations, a disabled component is `ANY` in every state.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from libra.core.ids import ToolStatus

ANY: Final = "*"
"""The wildcard value for a disabled component (tool, size or status) of a tool result's state."""

CHARACTERS_PER_TOKEN: Final = 4.0
"""A rule of thumb for English text and code, used to convert limits given in characters (as in data card D1)."""


class CausalState(NamedTuple):
    """The category of a tool result, used to predict remaining length. Any field may be the wildcard `ANY`.

    Attributes:
        payload: The output size: small, medium or large.
        status: The outcome: success, failure or timeout.
    """

    tool: str
    payload: str
    status: str


@dataclass(frozen=True, slots=True)
class SignalConfig:
    """The settings for classifying tool results by tool, outcome and output size.

    An output of up to `small_tokens` is small, up to `large_tokens` medium, and otherwise large. The flags
    `tool`, `outcome` and `payload` each enable one component.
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
    """Classifies tool results by tool, output size and status. Equal categories share one object."""

    def __init__(self, config: SignalConfig) -> None:
        self._config = config
        self._known: dict[tuple[str, str, str], CausalState] = {}

    def state(self, tool: str, status: ToolStatus | str, payload_tokens: int) -> CausalState:
        """Return the category (tool, size class, status) of a tool result with `payload_tokens` >= 0."""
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
