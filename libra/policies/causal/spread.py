"""How far a rest lies from its estimate, and how often a sample does just as another of its prompt did.

Errors of the regression are no single bell. Some prompts' samples are near copies of each other (an agent that solves
a task the same way each time), others have little in common, and two samples cannot tell which. So a rest is a
mixture: with a weight, it is that of another sample of the prompt, give or take `SIBLING_SIGMA`; else it is spread
around the estimate. Weight and shapes are found together (expectation maximisation), so where samples have little in
common, or the estimate says it all, the weight falls towards 0.
"""

import math
from bisect import bisect_right
from typing import Final, NamedTuple

import numpy as np

from libra.policies.causal.features import BAND_STARTS
from libra.policies.causal.regression import Floats, Ints
from libra.policies.causal.rest import BIN_WIDTH, NUM_BINS, SIBLING_SIGMA, Shape, bins_of, normal_mass

PRIOR_ROWS: Final = 20.0
"""Rows that the prior weighs as much as: a trajectory or two."""
_SPREAD_WEIGHT: Final = 50.0
"""Rows that the spread of all weighs as much as, against that of one class; likewise the first weight of siblings."""
_FIRST_WEIGHT: Final = 0.3
"""Where the weight of siblings starts: between what the two measured tables end at, 0.43 and 0.17
(docs/studies/length_prediction.md)."""
_NUM_ROUNDS: Final = 8
"""Of expectation maximisation: by then a round moves no weight of the measured tables and presets by more than 0.01.
Stopped early, it stays nearer to where it starts; 30 rounds end up to 0.09 away."""
_CLASS_LIMITS: Final = (0.5, 3.5)
"""Samples known at which the class changes; fading makes the numbers broken."""
NUM_CLASSES: Final = len(_CLASS_LIMITS) + 1


def known_class(num_samples: float) -> int:
    """Class of spread: no, few, many samples of the prompt known."""
    return bisect_right(_CLASS_LIMITS, num_samples)


class Spread(NamedTuple):
    """shapes: by band and class of known samples. sibling_weights: by class, of siblings in the mixture."""

    shapes: list[list[Shape]]
    sibling_weights: list[float]


def no_spread(sigma: float) -> Spread:
    """Before any evidence. sigma: of the log-normal rest."""
    return Spread([[Shape(normal_mass(sigma))] * NUM_CLASSES for _ in BAND_STARTS], [0.0] * NUM_CLASSES)


def sibling_density(log_rest: Floats, siblings: Floats, counts: Floats) -> Floats:
    """Density of each log rest [n] by the siblings' [n, m], each counting `counts` [n, m] times; nan if none does."""
    far = np.square(log_rest[:, np.newaxis] - siblings) / (2 * SIBLING_SIGMA**2)
    total = counts.sum(axis=1)
    density = (counts * np.exp(-far)).sum(axis=1) / (SIBLING_SIGMA * math.sqrt(2 * math.pi))
    return np.where(total > 0, density / np.where(total > 0, total, 1.0), np.nan)


def fit_spread(band: Ints, num_known: Floats, errors: Floats, by_siblings: Floats, sigma: float) -> Spread:
    """All arrays [rows]. num_known: other samples of the prompt. errors: log residuals of the regression.

    by_siblings: `sibling_density`. sigma: of the log-normal rest before any evidence.
    """
    known = np.searchsorted(np.array(_CLASS_LIMITS), num_known, side="right")
    size = (len(BAND_STARTS), NUM_CLASSES, NUM_BINS)
    cell = (band * NUM_CLASSES + known) * NUM_BINS + bins_of(errors)
    rows = np.flatnonzero(~np.isnan(by_siblings))
    of_rows, density = known[rows], by_siblings[rows]
    num = np.bincount(of_rows, minlength=NUM_CLASSES)
    weights = np.where(num > 0, _FIRST_WEIGHT, 0.0)
    alone = np.ones(len(errors))
    mass = _mass(cell, alone, size, sigma)
    for _ in range(_NUM_ROUNDS if len(rows) else 0):
        around = (mass / mass.sum(axis=2, keepdims=True)).ravel()[cell[rows]] / BIN_WIDTH
        sibling = weights[of_rows] * density
        share = sibling / (sibling + (1 - weights[of_rows]) * around)
        alone[rows] = 1 - share
        sums = np.bincount(of_rows, share, NUM_CLASSES)
        weights = np.where(num > 0, (sums + _SPREAD_WEIGHT * _FIRST_WEIGHT) / (num + _SPREAD_WEIGHT), 0.0)
        mass = _mass(cell, alone, size, sigma)
    return Spread([[Shape(each) for each in of_band] for of_band in mass], weights.tolist())


def _mass(cell: Ints, weight: Floats, size: tuple[int, int, int], sigma: float) -> Floats:
    """Of each bin, by band and class, leaning on all together; positive everywhere near 0."""
    mass = np.bincount(cell, weight, math.prod(size)).reshape(size)
    whole = mass.sum(axis=(0, 1)) + PRIOR_ROWS * normal_mass(sigma)
    return mass + whole * (_SPREAD_WEIGHT / whole.sum())
