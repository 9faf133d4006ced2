"""The fluid rollout: the planner's law at a constant number of ranks, and nothing gained or lost by changing it."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sim.fleet.fluid import RolloutCurve

LIVES = np.array([40.0, 10.0, 20.0, 30.0])
WORK = np.array([8.0, 2.0, 4.0, 6.0])


def curve(slots: float = 100.0) -> RolloutCurve:
    return RolloutCurve(LIVES, WORK / LIVES, np.zeros(4, np.int64), slots)


@pytest.mark.parametrize("ranks", [1, 2, 5])
def test_a_rollout_takes_the_longest_life_and_all_work(ranks):
    assert curve().remaining_s(0.0, ranks) == pytest.approx(40.0 + 20.0 / ranks)


def test_trajectories_that_find_no_slot_wait_for_a_round():
    assert curve(slots=2.0).remaining_s(0.0, 1) == pytest.approx(10 * 2 + 10 * 1.5 + 10 + 10 + 20)
    assert curve(slots=2.0).remaining_s(0.0, 2) == pytest.approx(40 + 10)


def test_ranks_hardly_matter_once_few_are_alive():
    one = curve()
    assert one.remaining_s(3.0, 1) == pytest.approx(10.0 + 2.0)  # the last, with a quarter of its work to go
    assert one.remaining_s(3.0, 4) == pytest.approx(10.0 + 0.5)


@given(st.lists(st.tuples(st.floats(0.0, 30.0), st.integers(1, 8)), max_size=8))
def test_it_ends_whatever_is_changed_on_the_way(parts):
    one, position = curve(), 0.0
    for seconds, ranks in parts:
        later = one.advance(position, seconds, ranks)
        assert position <= later <= 4.0
        if later < 4.0:
            assert one.remaining_s(later, ranks) == pytest.approx(one.remaining_s(position, ranks) - seconds)
        position = later
    assert one.advance(position, one.remaining_s(position, 3) + 1e-6, 3) == 4.0


def test_equal_lives_end_together():
    same = RolloutCurve(np.full(3, 10.0), np.zeros(3), np.zeros(3, np.int64), 100.0)
    assert same.advance(0.0, 9.0, 1) < 1.0
    assert same.advance(0.0, 10.0, 1) == 3.0


def test_who_joins_slows_the_others_and_changes_nothing_else():
    one = curve()
    late = RolloutCurve(LIVES, np.zeros(4), np.ones(4, np.int64), 100.0)  # no work: nobody is slowed
    position = one.advance(0.0, 25.0, 2)
    both = one.joined(position, late)
    assert both.remaining_s(0.0, 2, both.end_of(0)) == pytest.approx(one.remaining_s(position, 2))
    assert both.remaining_s(0.0, 2) > 40.0
    busy = one.joined(position, curve())
    assert busy.remaining_s(0.0, 2) > both.remaining_s(0.0, 2)
