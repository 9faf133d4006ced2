"""Distributions over the rest: they are distributions, whatever was asked."""

import math
from itertools import pairwise

import numpy as np
from hypothesis import example, given
from hypothesis import strategies as st

from libra.policies.prediction.remaining_length import (
    NUM_BINS,
    SIBLING_SIGMA,
    RemainingLength,
    Shape,
    bins_of,
    normal_mass,
)

masses = st.lists(st.floats(0, 1e6), min_size=NUM_BINS, max_size=NUM_BINS).filter(lambda mass: sum(mass) > 0)
places = st.floats(-50, 50)


@given(masses, places, st.lists(st.floats(1e-3, 1e12), max_size=6))
def test_probabilities_of_buckets_sum_to_one(mass: list[float], place: float, limits: list[float]):
    found = RemainingLength(place, Shape(np.array(mass))).bucket_probabilities(sorted(limits))
    assert len(found) == len(limits) + 1
    assert min(found) >= 0
    assert math.isclose(sum(found), 1.0, abs_tol=1e-9)


@given(masses, places, st.lists(st.floats(0, 1), min_size=2))
def test_quantiles_do_not_fall(mass: list[float], place: float, shares: list[float]):
    remaining = RemainingLength(place, Shape(np.array(mass)))
    found = [remaining.quantile(q) for q in sorted(shares)]
    assert found == sorted(found)
    assert all(0 <= value < math.inf for value in found)


@given(masses, st.floats(-5, 20), st.floats(0.01, 0.99))
def test_a_quantile_has_its_share_below(mass: list[float], place: float, q: float):
    remaining = RemainingLength(place, Shape(np.array(mass)))
    assert remaining.probability_below(remaining.quantile(q) * 1.000001) >= q - 1e-4


def test_a_log_normal_shape_has_the_mean_and_quantiles_of_one():
    remaining = RemainingLength(math.log(1000), Shape(normal_mass(0.8)))
    assert math.isclose(remaining.mean_tokens, 1000 * math.exp(0.8**2 / 2), rel_tol=0.01)
    assert math.isclose(remaining.quantile(0.5), 1000, rel_tol=0.01)
    assert math.isclose(remaining.quantile(0.9), 1000 * math.exp(1.2816 * 0.8), rel_tol=0.02)


def test_residuals_beyond_the_ends_count_at_the_ends():
    assert bins_of(np.array([-99.0, 99.0])).tolist() == [0, NUM_BINS - 1]


siblings = st.lists(
    st.tuples(st.floats(0.5, 1e9), st.sampled_from([1e-6, 0.5, 1.0, 15.0])), min_size=1, max_size=17
)
weights = st.floats(0, 1)
log_normal = Shape(normal_mass(0.8))


@given(places, siblings, weights, st.lists(st.floats(1e-3, 1e12), max_size=6))
def test_with_siblings_probabilities_still_sum_to_one(place, others, weight, limits):
    found = RemainingLength(place, log_normal, others, weight).bucket_probabilities(sorted(limits))
    assert min(found) >= -1e-12
    assert math.isclose(sum(found), 1.0, abs_tol=1e-9)


@given(places, siblings, weights, st.lists(st.floats(0, 1), min_size=2))
def test_with_siblings_quantiles_do_not_fall(place, others, weight, shares):
    remaining = RemainingLength(place, log_normal, others, weight)
    found = [remaining.quantile(q) for q in sorted(shares)]
    assert all(later >= earlier * (1 - 1e-5) for earlier, later in pairwise(found))
    assert all(0 <= value < math.inf for value in found)


@given(st.floats(0, 20), siblings, weights, st.floats(0.05, 0.95))
def test_with_siblings_a_quantile_has_its_share_below(place, others, weight, q):
    remaining = RemainingLength(place, log_normal, others, weight)
    assert remaining.probability_below(remaining.quantile(q) * 1.00001) >= q - 1e-4


@given(places, siblings, weights, st.floats(0, 1e12))
@example(38.0, [(1.0, 1e-6)], 1.0, 0.0)  # the place is no part of it, and may not drown what is
def test_what_is_expected_of_who_goes_on_is_finite_and_positive(place, others, weight, tokens):
    remaining = RemainingLength(place, log_normal, others, weight)
    assert 0 < remaining.mean_tokens < math.inf
    assert (remaining.mean_beyond(tokens) > 0) == (tokens > 0 or remaining.mean_tokens > 0)
    assert remaining.mean_beyond(tokens) < math.inf


def test_siblings_pull_the_mean_and_the_median_by_their_weight():
    alone = RemainingLength(math.log(1000), log_normal)
    mixed = RemainingLength(math.log(1000), log_normal, [(100.0, 3.0), (500.0, 1.0)], 0.4)
    sibling = math.exp(SIBLING_SIGMA**2 / 2)
    assert math.isclose(mixed.mean_tokens, 0.6 * alone.mean_tokens + 0.4 * 200 * sibling, rel_tol=0.01)
    assert mixed.quantile(0.2) < alone.quantile(0.2)
    # Of who has come far beyond the siblings nothing but the shape speaks.
    assert math.isclose(mixed.mean_beyond(50_000), alone.mean_beyond(50_000), rel_tol=1e-6)


def test_of_a_mixture_the_mean_beyond_is_what_an_integral_says():
    mixed = RemainingLength(math.log(1000), log_normal, [(300.0, 1.0), (2000.0, 2.0)], 0.5)
    at = np.exp(np.linspace(math.log(400), math.log(400_000), 20_001))
    below = np.array([mixed.probability_below(float(tokens)) for tokens in at])
    integral = float((np.diff(below) * (at[1:] + at[:-1]) / 2).sum()) / (1 - below[0]) - 400
    assert math.isclose(mixed.mean_beyond(400), integral, rel_tol=0.01)
