"""The optimal predictor's model of failed calls has the rate and the effect that the preset states."""

from types import SimpleNamespace

import numpy as np
import pytest

from libra.core.ids import ToolStatus
from sim.validation.route_accuracy.bayes import Generator, Posterior


def test_a_failure_lengthens_the_rest_by_the_stated_factor():
    mean, variance, lengthens = 6.0, 2.5, 1.0
    log_remaining = np.random.default_rng(0).normal(mean, variance**0.5, 200_000)
    generator = Generator(SimpleNamespace(tools=(), failure_lengthens=lengthens), mean, variance)
    posterior = Posterior(generator, None, np.zeros(0), np.zeros(0))
    failed, fine = (
        np.exp(posterior._outcome(0.2, each, log_remaining))
        for each in (ToolStatus.FAILURE, ToolStatus.SUCCESS)
    )
    assert failed.mean() == pytest.approx(0.2, abs=0.01)
    longer = np.average(log_remaining, weights=failed) - np.average(log_remaining, weights=fine)
    assert np.exp(longer) == pytest.approx(1 + lengthens, rel=0.05)
