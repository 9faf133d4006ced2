"""How a real run samples its turns (`executor.sampling` of an experiment)."""

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Final

_WHOLE_VOCABULARY: Final = ("max_new_tokens", "temperature", "stop", "seeded")
"""The keys under which every token can still be sampled. Any other key, and so any new one, counts as truncating."""


@dataclass(frozen=True, slots=True)
class SamplingConfig:
    """How turns are sampled."""

    max_new_tokens: int = 1024
    """Maximum generated tokens per turn."""
    temperature: float = 1.0
    """Sampling temperature, from 0.01 to 2; the loss uses the same temperature."""
    top_p: float = 1.0
    """Nucleus sampling threshold. The loss uses the whole vocabulary, so less than 1 needs `grpo.convention: trl` and
    `importance_cap: null`."""
    stop: tuple[str, ...] = ()
    """A turn ends with the token that completes one of these strings, and keeps that token."""
    seeded: bool = True
    """Give each turn its own seed, so that a run repeats. vLLM samples seeded turns of a MoE model one by one, so
    `false` is faster there."""
    top_k: int = 0
    """Sample among this many likeliest tokens, under the same conditions as `top_p`; 0 for all."""

    def __post_init__(self) -> None:
        if self.max_new_tokens < 1:
            raise ValueError(f"max_new_tokens must be at least 1, got {self.max_new_tokens}")
        if self.temperature < 0:
            raise ValueError(f"temperature must not be negative, got {self.temperature}")
        if not 0 < self.top_p <= 1:
            raise ValueError(f"top_p must lie in (0, 1], got {self.top_p}")
        if self.top_k < 0:
            raise ValueError(f"top_k must be 0 or more, got {self.top_k}")
        if "" in self.stop:
            raise ValueError("stop contains an empty string; remove it")

    @property
    def truncating(self) -> dict[str, Any]:
        """The keys that leave tokens out here, each with the default under which it would not."""
        return {
            each.name: each.default
            for each in fields(self)
            if each.name not in _WHOLE_VOCABULARY and getattr(self, each.name) != each.default
        }

    @property
    def is_truncated(self) -> bool:
        """Whether a key such as `top_p` leaves tokens out."""
        return bool(self.truncating)

    def bounded(self, max_tokens: int, stop: Sequence[str] = ()) -> "SamplingConfig":
        """The same with the smaller bound of a turn (0 bounds nothing), and with further stop strings."""
        limit = min(self.max_new_tokens, max_tokens or self.max_new_tokens)
        return replace(self, max_new_tokens=limit, stop=(*self.stop, *stop))
