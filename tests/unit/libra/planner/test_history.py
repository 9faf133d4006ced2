"""Histories hold finished trajectories only, and know how long the longest of a batch will be."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from libra.core.errors import UserError
from libra.planner.history import TrajectorySizes, chance_of_longest, expected_longest
from tests.support.small_plans import history


@pytest.mark.parametrize(
    ("column", "value", "said"),
    [
        ("output_tokens", 0, "output_tokens must be at least 1, and entry 1 has 0"),
        ("prompt_tokens", -3, "prompt_tokens must be at least 1, and entry 1 has -3"),
        ("num_turns", 0, "num_turns must be at least 1"),
        ("context_tokens", 10, "context_tokens hold less than prompt and output, and entry 1 has 10"),
        ("waits_s", -0.5, "waits_s must be 0 or more, and entry 1 has -0.5"),
        ("waits_s", float("nan"), "entry 1 has nan"),
    ],
)
def test_what_did_not_finish_is_refused_with_its_place(column, value, said):
    good = history()
    changed = getattr(good, column).copy()
    changed[1] = value
    with pytest.raises(UserError, match=said):
        replace(good, **{column: changed})


def test_empty_and_ragged_histories_are_refused():
    with pytest.raises(UserError, match="it is empty"):
        history([])
    with pytest.raises(UserError, match="columns differ in length"):
        replace(history(), waits_s=np.zeros(2))


def test_long_trajectories_weigh_by_what_they_generate():
    sizes = TrajectorySizes(
        prompt_tokens=np.array([100, 100]),
        context_tokens=np.array([200, 1_200]),
        output_tokens=np.array([100, 900]),
        num_turns=np.array([1, 3]),
        waits_s=np.zeros(2),
    )
    assert sizes.fresh_tokens.tolist() == [100, 300]
    assert sizes.mean_context_tokens() == pytest.approx(0.1 * 150 + 0.9 * 650)
    assert len(sizes.newest(1)) == 1
    assert sizes.newest(1).output_tokens[0] == 900


def test_the_longest_of_a_batch_is_that_of_many_draws():
    values = np.array([3.0, 1.0, 2.0, 10.0])
    rng = np.random.default_rng(1)
    drawn = rng.choice(values, (20_000, 5)).max(axis=1).mean()
    assert expected_longest(values, 5) == pytest.approx(drawn, rel=0.01)


@given(st.lists(st.floats(0, 1e6), min_size=1, max_size=20), st.floats(1, 1_000))
def test_chances_sum_to_one_and_more_draws_are_longer(values, num_draws):
    values = np.array(values)
    assert chance_of_longest(values, num_draws).sum() == pytest.approx(1.0)
    longest = expected_longest(values, num_draws)
    assert values.mean() - 1e-6 <= longest * (1 + 1e-12)
    assert longest <= expected_longest(values, num_draws + 1) * (1 + 1e-9) <= values.max() * (1 + 1e-8) + 1e-9
