"""A run ends for lack of a learning signal only on enough evidence."""

import numpy as np
import pytest

from libra.core.signal_gap import SignalGap, least_groups


def ends_early(seed, rate, num_groups, groups_per_count):
    gap = SignalGap(least_groups(8))
    signals = np.random.default_rng(seed).binomial(groups_per_count, rate, num_groups // groups_per_count)
    for count in signals.tolist():
        gap.add(groups_per_count, count)
        if gap.is_over:
            return True
    return False


@pytest.mark.parametrize(
    ("num_groups", "groups_per_count"), [(4_000, 8), (5_000, 1)], ids=["batches", "dynamic sampling"]
)
def test_of_200_runs_with_a_signal_in_two_percent_of_the_groups_at_most_one_ends(
    num_groups, groups_per_count
):
    assert sum(ends_early(seed, 0.02, num_groups, groups_per_count) for seed in range(200)) <= 1


@pytest.mark.parametrize(("distance", "limit"), [(2, 500), (50, 800), (400, 6400)])
def test_the_rarer_signals_were_the_longer_their_end_takes_to_show(distance, limit):
    gap = SignalGap(least_groups(8))
    for _ in range(10):
        gap.add(distance, 1)
    gap.add(limit - 1, 0)
    assert not gap.is_over
    gap.add(1, 0)
    assert gap.is_over


def test_large_batches_need_five_of_them():
    assert (least_groups(8), least_groups(512)) == (500, 2560)
