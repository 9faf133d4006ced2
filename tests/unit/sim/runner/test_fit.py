"""The fit of a steady step time, against series whose answer is known."""

import numpy as np
import pytest

from sim.runner.estimating import fit_steps


def test_the_step_time_is_the_least_squares_slope_after_the_first_cycle():
    ends_s = np.cumsum(np.random.default_rng(0).exponential(10, 30))
    fit = fit_steps(ends_s, cycle=3, period=1, total_steps=100)
    assert fit.step_s == pytest.approx(np.polyfit(np.arange(28), ends_s[2:], 1)[0])
    assert fit.total_s(100) == pytest.approx(ends_s[2] + 97 * fit.step_s)


@pytest.mark.parametrize("num_steps", [21, 24, 29])
def test_a_periodic_cost_counts_once_a_period_wherever_the_run_stops(num_steps):
    steps_s = 10 + 70 * (np.arange(1, num_steps + 1) % 7 == 0)
    fit = fit_steps(np.cumsum(steps_s, dtype=float), cycle=2, period=7, total_steps=500)
    assert (fit.step_s, fit.error) == pytest.approx((20, 0), abs=1e-9)


@pytest.mark.parametrize("cycle", [1, 4])
def test_the_interval_covers_the_mean_of_independent_steps(cycle):
    rng = np.random.default_rng(1)
    fits = [
        fit_steps(np.cumsum(rng.gamma(4, 2.5, 32)), cycle=cycle, period=1, total_steps=10**6)
        for _ in range(400)
    ]
    assert 0.88 <= np.mean([abs(each.step_s - 10) <= each.error * each.step_s for each in fits]) <= 0.99
