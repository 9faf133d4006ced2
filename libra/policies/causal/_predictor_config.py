"""The predictor's settings, apart from it because a compiled frozen dataclass cannot be unpickled."""

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PredictorConfig:
    """What is told apart, and how long it is remembered.

    prompt_id, turn, progress, tool, outcome, payload: whether an estimate may depend on it (progress: tokens so far).
    prior_median_tokens, prior_sigma: log-normal rest before any evidence (the middle of the presets' totals).
    window: trajectories that means, weights and spread are taken from. horizon_samples: samples of a prompt after
    which evidence from before the window has faded to 1/e. max_prompts: prompts remembered, at least `window`.
    """

    prompt_id: bool = True
    turn: bool = True
    progress: bool = True
    tool: bool = True
    outcome: bool = True
    payload: bool = True
    prior_median_tokens: float = 1500
    prior_sigma: float = 1.2
    window: int = 512
    horizon_samples: float = 32
    max_prompts: int = 8192

    def __post_init__(self) -> None:
        for name in ("prior_median_tokens", "prior_sigma", "window", "horizon_samples"):
            if not 0 < getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be above 0, got {getattr(self, name)}")
        if self.max_prompts < self.window:
            raise ValueError(f"max_prompts must be at least window, got {self.max_prompts} < {self.window}")
