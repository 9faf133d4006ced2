"""The limits on staleness, against solutions of their equations that share no code with `Pace`."""

import numpy as np
import pytest
from scipy.optimize import brentq

from libra.core.asynchrony import NO_AGE_LIMIT
from libra.planner.rates import Pace, independent_draws
from tests.support.small_plans import history, problem

BATCH = 32
DURATIONS_S = 100 * -np.log(1 - (np.arange(4096) + 0.5) / 4096)
"""Exponential, with a mean of 100 s."""
CYCLE_S = 100 * sum(1 / k for k in range(1, BATCH + 1))
"""The expected longest of 32 such durations."""


def pace(durations_s=DURATIONS_S, **changes):
    sizes = history(np.maximum(1, np.rint(10 * durations_s)).astype(int))
    return Pace(problem(batch_size=BATCH, **changes), durations_s, sizes, BATCH)


@pytest.mark.parametrize(("limit", "train_s"), [(1, 0.0), (1, 100.0), (2, 40.0), (4, 30.0)])
def test_a_trainer_that_waits_has_the_step_of_its_equation(limit, train_s):
    longest_s = np.random.default_rng(0).exponential(100, (100_000, BATCH)).max(axis=1)

    def excess_s(step_s):
        return train_s + np.maximum(longest_s - limit * step_s, 0).mean() - step_s

    found_s = pace(max_head_offpolicyness=limit).step_s(CYCLE_S, train_s)
    assert found_s == pytest.approx(brentq(excess_s, 1, 1000), rel=0.02)


@pytest.mark.parametrize(("ahead", "train_s"), [(1, 0.0), (1, 30.0), (2, 20.0), (0.5, 40.0)])
def test_without_an_age_limit_the_unfinished_batches_equal_the_work_ahead(ahead, train_s):
    def unfinished(step_s):
        return sum(np.exp(-(j * step_s - train_s) / 100) for j in range(1, 400))

    expected_s = brentq(lambda step_s: unfinished(step_s) - ahead - 0.5 / BATCH, train_s + 1, 1000)
    found_s = pace(max_head_offpolicyness=NO_AGE_LIMIT, max_batches_ahead=ahead).step_s(CYCLE_S, train_s)
    assert found_s == pytest.approx(expected_s, rel=0.02)


@pytest.mark.parametrize(
    ("limit", "interval", "expected_s"), [(1, 1, 55), (3, 1, 27.5), (3, 2, 27.5), (2, 2, 30)]
)
def test_equal_durations_share_a_cycle_and_its_closing_steps(limit, interval, expected_s):
    # (100 s + 10 s for each step that must wait for the cycle's end) / the steps up to the next sync
    equal = pace(np.full(64, 100.0), max_head_offpolicyness=limit, sync_interval=interval)
    assert equal.step_s(100.0, 10.0) == pytest.approx(expected_s, rel=0.01)


def test_on_policy_filtering_waits_for_the_slot_with_the_most_tries():
    filtered = pace(np.full(64, 100.0), max_head_offpolicyness=0, kept_share=0.5)
    assert filtered.started == pytest.approx(2, rel=0.01)
    # The filter is evenly spread, and discards at most two groups in a row, so the slowest slot takes three tries.
    assert filtered.step_s(100.0, 20.0) == pytest.approx(3 * 100 + 20, rel=0.01)


def test_dropped_groups_cost_the_tokens_that_they_generated():
    """One in eight is far too long, and is dropped after K + 1/2 steps, since training is taken as half a step."""
    durations_s = np.tile([100.0] * 7 + [10_000.0], 64)
    dropping = pace(durations_s, max_head_offpolicyness=2, waits_for_old=False)
    step_s = durations_s[0] / dropping.durations_in_steps[0]
    assert dropping.started == pytest.approx((7 * 100 + 2.5 * step_s) / (7 * 100), rel=0.02)


def test_identical_siblings_count_as_one_draw_and_independent_ones_as_many():
    grouped = problem(batch_size=BATCH, group_size=8)
    sizes = history([100] * 4096)
    alike_s = np.repeat(DURATIONS_S[4::8], 8)
    assert independent_draws(grouped, alike_s, sizes) == pytest.approx(4)
    mixed_s = np.random.default_rng(0).permutation(DURATIONS_S)
    assert independent_draws(grouped, mixed_s, sizes) == pytest.approx(BATCH, rel=0.1)
