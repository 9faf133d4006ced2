"""Weights in bands: exact with many rows, the whole's with few, the prior's without any."""

import numpy as np

from libra.policies.prediction.features import banded_ridge


def fitted(band, x, y):
    return banded_ridge(band, x, y, num_bands=3, prior=(1.0, -1.0), num_rows_whole=5, num_rows_band=5)


def test_many_rows_of_a_band_decide_and_empty_bands_follow_the_whole():
    rng = np.random.default_rng(0)
    x = rng.standard_normal((4000, 2))
    band = np.repeat([0, 1], 2000)
    truth = np.array([[2.0, 0.5], [2.0, 3.0]])
    found = fitted(band, x, (x * truth[band]).sum(axis=1))
    assert np.allclose(found[:2], truth, atol=0.02)
    assert np.allclose(found[2], [2.0, 1.75], atol=0.1)


def test_without_rows_the_prior_is_kept():
    nothing = np.zeros((0, 2))
    assert np.allclose(fitted(np.zeros(0, dtype=np.int64), nothing, np.zeros(0)), [[1.0, -1.0]] * 3)
