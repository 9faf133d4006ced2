"""The features and scales of the regression that predicts a trajectory's log remaining length.

`libra.policies.prediction.window` computes them for all turns of the fitting window at once, and
`libra.policies.prediction.predictor` for one trajectory in flight. Both use the definitions in this module.
"""

import math
from typing import Final

import numpy as np

from libra.policies.prediction.prompt_statistics import MAX_TURNS
from libra.policies.prediction.regression import Floats

BAND_STARTS: Final = (0, 1, 2, 3, 4, 6, 9, 14, 23)
"""The first turn of each band of turns that share coefficients. Early turns each have a band, then the starts
grow by about 1.5 times.
"""
BANDS: Final = [sum(turn >= start for start in BAND_STARTS) - 1 for turn in range(MAX_TURNS)]
"""For each turn, the index of its band (a range of turns that share regression coefficients)."""
LOG_TURNS: Final = [math.log1p(turn) for turn in range(MAX_TURNS)]
SAMPLE_WEIGHT: Final = 1.0
"""The weight of the global mean, in samples of one prompt. It is (1 - r) / r, with the intraclass correlation
r of about 0.5 in both measured datasets (presets `tau_dialogue` and `terminal_agent`).
"""
RATE_WEIGHT: Final = 1.0
"""The prior precision of a trajectory's log tokens per turn, whose variance between trajectories is about 1."""
FAILURES_WEIGHT: Final = 4.0
"""The number of tool outcomes that weigh as much as all other information on the remaining length.

If the log odds of failure have slope s in the log remaining length, which has variance v, then n outcomes
shift its mean by v s excess / (1 + n v s^2 p (1 - p)). This gives 4 at v = 0.7, s = 2 and p = 0.1.
"""
FAR: Final = 4.0
"""The clipping bound for log features: a factor of exp(4) from typical. Nothing was ever learned beyond it."""
TYPICAL_LOG_SO_FAR: Final = 6.0
TYPICAL_LOG_PROMPT: Final = 7.0
"""The log token counts at which the length features are 0. They are typical of the workload presets, which
keeps the intercept small.
"""

LEAST_REST: Final = 0.5
"""The smallest remaining length, in tokens, that counts as nonzero. It absorbs rounding errors in relative
lengths.
"""

ONE: Final = 0
SO_FAR: Final = 1
"""The feature index for the log of the tokens generated so far."""
TURN: Final = 2
"""The feature index for the log of the turn number."""
FIRST_PROMPT: Final = 3
"""The feature index for the log length of the first prompt."""
STATE: Final = 4
"""The feature index for the effect of the last tool result's tool, size and status."""
RATE: Final = 5
"""The feature index for log tokens per turn, relative to the norm for the tools called."""
SO_FAR_SQUARED: Final = 6
RATE_SQUARED: Final = 7
SO_FAR_RATE: Final = 8
# Features of the prompt's other finished samples, shrunk towards 0:
PROMPT: Final = 9
"""The feature index for the total length of the prompt's other samples."""
PROMPT_TURNS: Final = 10
"""The feature index for the turn count of the prompt's other samples."""
PROMPT_TURN: Final = 11
"""The feature index for the remaining length of the prompt's other samples at this turn."""
LONGER: Final = 12
"""The feature index for how far the prompt's longer samples continued beyond the current length."""
OVER: Final = 13
"""The feature index for the fraction of the prompt's other samples that had finished by the current length."""
FAILURES: Final = 14
"""The feature index for failed tool calls so far, in excess of the tools' usual rate (`failures_feature`)."""
NUM_FEATURES: Final = 15
PRIOR_COEFFICIENTS: Final = tuple(
    {STATE: 1.0, PROMPT_TURN: 0.5, LONGER: 0.5}.get(feature, 0.0) for feature in range(NUM_FEATURES)
)
"""The regression coefficients before any fit. The tool result's effect counts fully, and the other samples'
remaining lengths by turn and by tokens count half each.
"""


def deviation(log_tokens: Floats) -> Floats:
    """Return the regression feature for tokens generated so far, given the logs of the token counts.

    The feature is the clipped difference from a typical log count. Counts must be at least 1.
    """
    return np.clip(log_tokens - TYPICAL_LOG_SO_FAR, -FAR, FAR)


def so_far_feature(tokens: float) -> float:
    """Return the log of the tokens generated so far, minus a typical value and clipped, or 0 for no tokens."""
    return min(max(math.log1p(tokens) - TYPICAL_LOG_SO_FAR, -FAR), FAR) if tokens else 0.0


def failures_feature(excess: Floats, num: Floats) -> Floats:
    """Return the regression feature for how unusually often a trajectory's tool calls have failed.

    Args:
        excess: The number of failed calls minus the expected number.
        num: The number of calls.
    """
    return excess / (1.0 + num / FAILURES_WEIGHT)


def prompt_feature(tokens: float) -> float:
    """Return the log of the first prompt's length in tokens, minus a typical value and clipped."""
    return min(max(math.log1p(tokens) - TYPICAL_LOG_PROMPT, -FAR), FAR)
