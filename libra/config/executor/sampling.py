"""The `executor.sampling` config section: token sampling settings for real runs."""

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Final

_NON_TRUNCATING_KEYS: Final = ("max_new_tokens", "temperature", "stop", "seeded")
"""The sampling keys that do not truncate the token distribution.

Every other key, including any added later, is assumed to truncate it.
"""


@dataclass(frozen=True, slots=True)
class SamplingConfig:
    """Token sampling settings for rollouts."""

    max_new_tokens: int = 1024
    """Maximum generated tokens per turn. The default [follows from](defaults.md#lengths) the task and model."""
    temperature: float = 1.0
    """Sampling temperature, from 0.01 to 2; the loss uses the same temperature."""
    top_p: float = 1.0
    """Nucleus sampling threshold. The loss uses the whole vocabulary, so a value below 1 requires
    `grpo.convention: trl` and `importance_cap: null`.
    """
    stop: tuple[str, ...] = ()
    """Stop strings. A turn ends with the token that completes one of them, and keeps that token."""
    seeded: bool = True
    """Give each turn its own seed, so that runs are reproducible. For a MoE model, vLLM samples seeded turns
    one by one, so `false` is faster.
    """
    top_k: int = 0
    """Sample only from this many most likely tokens; 0 means all. It has the same requirements as `top_p`."""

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
        """The settings, such as `top_p`, that currently truncate the token distribution.

        Each name maps to its default value, which would turn the truncation off.
        """
        return {
            each.name: each.default
            for each in fields(self)
            if each.name not in _NON_TRUNCATING_KEYS and getattr(self, each.name) != each.default
        }

    @property
    def is_truncated(self) -> bool:
        """Whether a setting such as `top_p` or `top_k` truncates the token distribution."""
        return bool(self.truncating)

    def bounded(self, max_tokens: int, stop: Sequence[str] = ()) -> "SamplingConfig":
        """Return a copy with extra stop strings, and with `max_new_tokens` capped at `max_tokens`.

        A `max_tokens` of 0 means no cap.
        """
        limit = min(self.max_new_tokens, max_tokens or self.max_new_tokens)
        return replace(self, max_new_tokens=limit, stop=(*self.stop, *stop))
