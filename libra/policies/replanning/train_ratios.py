"""An estimate of the ratio of measured to predicted training time, from the train steps of a run.

The ratio scatters from step to step if the trainer skips groups with equal rewards, by a quarter in a batch of
eight groups. It then takes the mean of many steps to compare two trainers. The median of the last few steps
takes over if it differs from that mean by more than the scatter explains.
"""

from collections import deque
from math import sqrt
from statistics import median_low
from typing import Final, NamedTuple

import numpy as np

_FEW_STEPS: Final = 5
_MANY_STEPS: Final = 64
_MIN_STANDARD_ERRORS: Final = 3.5
_OUTLIER_FACTOR: Final = 2.5
"""A step that takes this many times the median is left out. It probably saved a checkpoint too."""
_DEVIATIONS_PER_JUMP: Final = 1.05
"""The standard deviation of normal values over the median distance between two of them."""


class Estimate(NamedTuple):
    """A ratio, its relative standard error, and whether it is the mean of more than a few steps."""

    ratio: float
    error: float
    is_steady: bool


class TrainRatios:
    """The ratios of measured to predicted training time in the latest steps."""

    def __init__(self) -> None:
        self._ratios: deque[float] = deque(maxlen=_MANY_STEPS)

    def __len__(self) -> int:
        return len(self._ratios)

    def add(self, ratio: float) -> None:
        """Record the ratio of one train step."""
        self._ratios.append(ratio)

    def estimate(self) -> Estimate:
        """Return the ratio to expect of later steps. At least one must have been recorded."""
        ratios = np.array(self._ratios)
        latest = median_low(ratios[-_FEW_STEPS:].tolist())
        usual = ratios[ratios <= _OUTLIER_FACTOR * median_low(ratios.tolist())]
        if len(usual) < 2 or not latest:
            return Estimate(latest, 0.0, False)
        # Differences between neighbours show the scatter, and hardly notice a change of the level.
        scatter = _DEVIATIONS_PER_JUMP * float(np.median(np.abs(np.diff(usual))))
        mean = float(usual.mean())
        if not mean or abs(latest - mean) > _MIN_STANDARD_ERRORS * scatter / sqrt(_FEW_STEPS):
            return Estimate(latest, scatter / latest / sqrt(_FEW_STEPS), False)
        return Estimate(mean, scatter / mean / sqrt(len(usual)), len(usual) >= 2 * _FEW_STEPS)
