"""The spread of a rest: how often a sample does as another, found with the shape of those that do not."""

import math

import numpy as np
import pytest

from libra.policies.prediction.features import BAND_STARTS
from libra.policies.prediction.remaining_length import NUM_BINS, SIBLING_SIGMA
from libra.policies.prediction.window import NUM_CLASSES, fit_spread, known_class, no_spread, sibling_density

SIGMA = 1.2
NUM = 4000


def fitted(errors, by_siblings, num_known=8.0):
    band = np.zeros(len(errors), dtype=np.int64)
    return fit_spread(band, np.full(len(errors), num_known), errors, by_siblings, SIGMA)


def test_the_density_is_that_of_the_siblings_by_their_counts():
    found = sibling_density(
        np.array([0.0, 0.0, 5.0]),
        np.array([[0.0, SIBLING_SIGMA], [0.0, 0.0], [5.0, 5.0]]),
        np.array([[3.0, 1.0], [0.0, 0.0], [0.0, 2.0]]),
    )
    peak = 1 / (SIBLING_SIGMA * math.sqrt(2 * math.pi))
    assert found[0] == pytest.approx(peak * (3 + math.exp(-0.5)) / 4)
    assert math.isnan(found[1])
    assert found[2] == pytest.approx(peak)


@pytest.mark.parametrize("copies", [0.0, 0.3, 0.9])
def test_the_weight_is_the_share_of_copies(copies: float):
    """A share of the rests are their sibling's, give or take; the others are drawn apart from it."""
    rng = np.random.default_rng(5)
    sibling = rng.standard_normal(NUM)
    is_copy = rng.random(NUM) < copies
    log_remaining = np.where(
        is_copy, sibling + SIBLING_SIGMA * rng.standard_normal(NUM), rng.standard_normal(NUM)
    )
    density = sibling_density(log_remaining, sibling[:, np.newaxis], np.ones((NUM, 1)))
    spread = fitted(log_remaining, density)
    weight = spread.sibling_weights[known_class(8)]
    assert weight == pytest.approx(copies, abs=0.07)
    # The shape is of those that are no copies: as wide as they were drawn.
    shape = spread.shapes[0][known_class(8)]
    assert shape.quantile(0.84) - shape.quantile(0.16) == pytest.approx(2.0, abs=0.25)


def test_a_class_that_was_never_seen_gives_siblings_no_weight():
    spread = fitted(np.zeros(10), np.ones(10), num_known=2.0)
    assert [weight > 0 for weight in spread.sibling_weights] == [False, True, False]


def test_without_siblings_and_without_anything():
    nothing = no_spread(SIGMA)
    assert nothing.sibling_weights == [0.0] * NUM_CLASSES
    spread = fitted(np.zeros(10), np.full(10, np.nan), num_known=0.0)
    assert spread.sibling_weights == [0.0] * NUM_CLASSES
    for each in (nothing, spread):
        assert len(each.shapes) == len(BAND_STARTS)
        assert all(len(of_band) == NUM_CLASSES for of_band in each.shapes)


def test_errors_far_out_and_densities_that_underflow_are_survived():
    spread = fitted(np.array([-500.0, 500.0, 0.0]), np.array([0.0, 0.0, 1e300]))
    assert all(math.isfinite(weight) for weight in spread.sibling_weights)
    below = spread.shapes[0][known_class(8)].below
    assert len(below) == NUM_BINS + 1
    assert all(math.isfinite(each) for each in below)
