"""What a log rest is made of: the features of one turn of one trajectory, and the scales they are measured on.

`libra.policies.causal.window` computes them for all turns of a window at once, `libra.policies.causal.predictor` for
one trajectory under way; both by what stands here.
"""

import math
from typing import Final

import numpy as np

from libra.policies.causal.evidence import MAX_TURNS
from libra.policies.causal.regression import Floats

BAND_STARTS: Final = (0, 1, 2, 3, 4, 6, 9, 14, 23)
"""First turn of each band: every turn while few have passed, then about half as much again."""
BANDS: Final = [sum(turn >= start for start in BAND_STARTS) - 1 for turn in range(MAX_TURNS)]
"""Band of each turn."""
LOG_TURNS: Final = [math.log1p(turn) for turn in range(MAX_TURNS)]
SAMPLE_WEIGHT: Final = 1.0
"""Samples of a prompt that the mean of all weighs as much as: (1 - r) / r at the intraclass correlation r of about
one half that both measured data sets show (presets tau_dialogue and terminal_agent)."""
RATE_WEIGHT: Final = 1.0
"""Likewise of a trajectory's own rate, in precision: between trajectories the log rate has a variance of about 1."""
FAILURES_WEIGHT: Final = 4.0
"""Returns whose outcomes weigh as much as what else is known of the rest. With log odds of failing of slope s in a
log rest of variance v, n outcomes move its mean by v s excess / (1 + n v s^2 p (1 - p)): 4 at v = 0.7, s = 2,
p = 0.1."""
FAR: Final = 4.0
"""Own progress is told apart up to a factor exp(4) from the typical; beyond, nothing was ever learned."""
TYPICAL_LOG_SO_FAR: Final = 6.0
TYPICAL_LOG_PROMPT: Final = 7.0
"""Where these features are 0: about the middle of the presets, so that the intercept is small."""

LEAST_REST: Final = 0.5
"""Tokens: a sample that was longer by less was not; tokens are whole, their shares rounded."""

ONE: Final = 0
SO_FAR: Final = 1
"""Log tokens so far."""
TURN: Final = 2
"""Log turn."""
FIRST_PROMPT: Final = 3
"""Log tokens of it."""
STATE: Final = 4
"""Effect of the last return's state."""
RATE: Final = 5
"""Log tokens a turn, against what is usual for the tools called."""
SO_FAR_SQUARED: Final = 6
RATE_SQUARED: Final = 7
SO_FAR_RATE: Final = 8
# Of the prompt's other finished samples, shrunk towards 0:
PROMPT: Final = 9
"""Other samples' total."""
PROMPT_TURNS: Final = 10
"""Their number of turns."""
PROMPT_TURN: Final = 11
"""Their rest at this turn."""
LONGER: Final = 12
"""Their rest from this many tokens on, of those that were longer."""
OVER: Final = 13
"""Share of them that were not."""
FAILURES: Final = 14
"""Calls that failed, all of them so far, beyond what is usual for the tools called; see `failures_feature`."""
NUM_FEATURES: Final = 15
PRIOR_COEFFICIENTS: Final = tuple(
    {STATE: 1.0, PROMPT_TURN: 0.5, LONGER: 0.5}.get(feature, 0.0) for feature in range(NUM_FEATURES)
)
"""Before any fit: tool states count as they are, other samples by their rest at this turn and from these tokens."""


def deviation(log_tokens: Floats) -> Floats:
    """Feature `SO_FAR` of 1 or more tokens."""
    return np.clip(log_tokens - TYPICAL_LOG_SO_FAR, -FAR, FAR)


def so_far_feature(tokens: float) -> float:
    """Feature `SO_FAR`; 0 at the start."""
    return min(max(math.log1p(tokens) - TYPICAL_LOG_SO_FAR, -FAR), FAR) if tokens else 0.0


def failures_feature(excess: Floats, num: Floats) -> Floats:
    """Feature `FAILURES` of an excess of failed calls among `num`."""
    return excess / (1.0 + num / FAILURES_WEIGHT)


def prompt_feature(tokens: float) -> float:
    """Feature `FIRST_PROMPT`."""
    return min(max(math.log1p(tokens) - TYPICAL_LOG_PROMPT, -FAR), FAR)
