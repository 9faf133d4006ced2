"""Fitting of the error distribution of remaining-length predictions.

The regression errors are not a single bell curve. Some prompts' samples are near copies, because the agent
solves the task the same way each time. Others have little in common, and two samples cannot show which case
applies.

The remaining length is therefore a mixture: with some weight it matches another sample of the prompt, within
`SIBLING_SIGMA`, and otherwise it is spread around the estimate. Expectation maximization fits the weight and
the error histograms jointly. The weight tends to 0 if samples have little in common, or if the estimate
already explains them.
"""

import math
from bisect import bisect_right
from typing import Final, NamedTuple

import numpy as np

from libra.policies.prediction.features import BAND_STARTS
from libra.policies.prediction.regression import Floats, Ints
from libra.policies.prediction.remaining_length import (
    BIN_WIDTH,
    NUM_BINS,
    SIBLING_SIGMA,
    Shape,
    bins_of,
    normal_mass,
)

PRIOR_ROWS: Final = 20.0
"""The weight of the prior, in regression rows (turns). It equals one or two trajectories."""
_SPREAD_WEIGHT: Final = 50.0
"""The weight, in regression rows, of the pooled error histogram against that of one class. It is also the
weight of the prior `_INITIAL_SIBLING_WEIGHT`.
"""
_INITIAL_SIBLING_WEIGHT: Final = 0.3
"""The initial mixture weight of sibling samples. It lies between the values fitted on the two measured
datasets, 0.43 and 0.17 (docs/studies/routing.md).
"""
_NUM_ROUNDS: Final = 8
"""The number of expectation maximization rounds. By then, a round changes no weight by more than 0.01 on the
measured datasets and presets. Stopping early stays nearer to the initial weight: 30 rounds end up to 0.09
away.
"""
_CLASS_LIMITS: Final = (0.5, 3.5)
"""The boundaries between no, few and many finished samples of a prompt. Decay makes the counts fractional."""
NUM_CLASSES: Final = len(_CLASS_LIMITS) + 1


def known_class(num_samples: float) -> int:
    """Classify a prompt's number of finished samples as none (0), few (1) or many (2)."""
    return bisect_right(_CLASS_LIMITS, num_samples)


class Spread(NamedTuple):
    """The fitted error distributions of the remaining-length predictor.

    Both fields distinguish prompts with no, few and many finished samples (`known_class`).

    Attributes:
        shapes: The histograms of log errors, indexed by range of turns and then by that class.
        sibling_weights: For each class, the probability that a trajectory ends like another sample of its
            prompt.
    """

    shapes: list[list[Shape]]
    sibling_weights: list[float]


def no_spread(sigma: float) -> Spread:
    """Return the length predictor's error distributions before any fit: log-normal, with the given `sigma`."""
    return Spread([[Shape(normal_mass(sigma))] * NUM_CLASSES for _ in BAND_STARTS], [0.0] * NUM_CLASSES)


def sibling_density(log_rest: Floats, siblings: Floats, counts: Floats) -> Floats:
    """Return how likely each log remaining length is, judging by the prompt's other samples.

    This is a Gaussian kernel density estimate, or NaN for a row whose weights are all 0.

    Args:
        log_rest: The log remaining lengths, [n].
        siblings: The log remaining lengths of the other samples, [n, m].
        counts: The weights of the other samples, [n, m].
    """
    far = np.square(log_rest[:, np.newaxis] - siblings) / (2 * SIBLING_SIGMA**2)
    total = counts.sum(axis=1)
    density = (counts * np.exp(-far)).sum(axis=1) / (SIBLING_SIGMA * math.sqrt(2 * math.pi))
    return np.where(total > 0, density / np.where(total > 0, total, 1.0), np.nan)


def fit_spread(band: Ints, num_known: Floats, errors: Floats, by_siblings: Floats, sigma: float) -> Spread:
    """Fit the length predictor's error distributions by expectation maximization.

    Each array has one entry per turn of the fitted trajectories.

    Args:
        band: The index of the range of turns that the turn falls in.
        num_known: The number of the prompt's other finished samples.
        errors: The log residuals of the regression.
        by_siblings: The density of the true remaining length under those samples (`sibling_density`).
        sigma: The sigma of the log-normal prior.
    """
    known = np.searchsorted(np.array(_CLASS_LIMITS), num_known, side="right")
    size = (len(BAND_STARTS), NUM_CLASSES, NUM_BINS)
    cell = (band * NUM_CLASSES + known) * NUM_BINS + bins_of(errors)
    rows = np.flatnonzero(~np.isnan(by_siblings))
    of_rows, density = known[rows], by_siblings[rows]
    num = np.bincount(of_rows, minlength=NUM_CLASSES)
    weights = np.where(num > 0, _INITIAL_SIBLING_WEIGHT, 0.0)
    alone = np.ones(len(errors))
    mass = _mass(cell, alone, size, sigma)
    for _ in range(_NUM_ROUNDS if len(rows) else 0):
        around = (mass / mass.sum(axis=2, keepdims=True)).ravel()[cell[rows]] / BIN_WIDTH
        sibling = weights[of_rows] * density
        share = sibling / (sibling + (1 - weights[of_rows]) * around)
        alone[rows] = 1 - share
        sums = np.bincount(of_rows, share, NUM_CLASSES)
        weights = np.where(
            num > 0, (sums + _SPREAD_WEIGHT * _INITIAL_SIBLING_WEIGHT) / (num + _SPREAD_WEIGHT), 0.0
        )
        mass = _mass(cell, alone, size, sigma)
    return Spread([[Shape(each) for each in of_band] for of_band in mass], weights.tolist())


def _mass(cell: Ints, weight: Floats, size: tuple[int, int, int], sigma: float) -> Floats:
    """Return weighted histograms of prediction errors, each smoothed towards the histogram of all errors.

    Smoothing gives every bin near 0 a positive mass.

    Args:
        cell: Each error's flat index into the result.
        size: The result's shape: (ranges of turns, classes of sample count, bins).
    """
    mass = np.bincount(cell, weight, math.prod(size)).reshape(size)
    whole = mass.sum(axis=(0, 1)) + PRIOR_ROWS * normal_mass(sigma)
    return mass + whole * (_SPREAD_WEIGHT / whole.sum())
