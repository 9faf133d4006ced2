"""The simple length predictor: what finished trajectories say of those that go on."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libra.policies.prediction.history import CompletedTrajectory
from libra.policies.prediction.length import Lengths, PromptLengths


def learned(*done: tuple[int, int, int], **settings) -> PromptLengths:
    """(prompt, first prompt's tokens, output tokens) of each that has finished."""
    lengths = PromptLengths(**settings)
    for prompt, prompt_tokens, output_tokens in done:
        lengths.learn(CompletedTrajectory(prompt, prompt_tokens, output_tokens, ()))
    return lengths


def test_nothing_is_known_before_anything_has_finished():
    assert learned().total_tokens(0, 100, 0) is None


def test_a_new_prompt_takes_after_those_of_its_length():
    lengths = learned(*[(i, 100, 1000) for i in range(8)], *[(i, 5000, 3000) for i in range(20, 28)])
    assert lengths.total_tokens(99, 100, 0) == 1000
    assert lengths.total_tokens(99, 5000, 0) == 3000
    assert lengths.total_tokens(99, 40_000, 0) == 2000  # no prompt was as long: all of them


def test_siblings_outweigh_the_rest_as_they_finish():
    others = [(i, 100, 1000) for i in range(1, 10)]
    seen = [learned(*others, *[(0, 100, 4000)] * n).total_tokens(0, 100, 0) for n in range(4)]
    assert seen[0] == 1000
    assert seen == sorted(seen)
    assert seen[3] > 3000


def test_shorter_ones_say_nothing_of_one_that_has_outlived_them():
    lengths = learned((0, 100, 100), (0, 100, 200), (0, 100, 3000))
    assert lengths.total_tokens(0, 100, 500) == 3000


def test_what_has_outlived_all_is_far_from_done():
    assert learned((0, 100, 100)).total_tokens(0, 100, 1000) == 1500


def test_the_prompt_not_heard_of_for_longest_goes():
    lengths = learned((0, 9, 10), (1, 9, 10), (0, 9, 10), (2, 9, 10), max_prompts=2)
    assert (len(lengths), lengths.of_prompt(1), lengths.of_prompt(0)) == (2, None, 10)


def test_old_lengths_fade():
    lengths = Lengths()
    for tokens in [100] * 2048 + [900] * 2048:
        lengths.add(tokens)
    assert lengths.beyond(0)[1] > 600
    assert lengths.weight <= 2048


@given(st.lists(st.integers(1, 50_000), min_size=1, max_size=60), st.floats(0.05, 0.95))
def test_quantiles_are_right_to_a_cell(values, share):
    lengths = Lengths()
    for tokens in values:
        lengths.add(tokens)
    exact = sorted(values)[max(0, -int(-share * len(values) // 1) - 1)]
    assert exact / 1.2 - 1 <= lengths.quantile(share) <= exact * 1.2 + 1


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 9000), st.integers(1, 9000)), max_size=40))
def test_no_total_is_below_what_is_there_already(done):
    lengths = learned(*done)
    for so_far in (0, 10, 5000):
        total = lengths.total_tokens(0, 100, so_far)
        assert (total is None) == (not done)
        assert total is None or total >= so_far


def test_an_empty_table_has_no_quantile():
    assert Lengths().quantile(0.5) == 0
    assert Lengths().beyond(0) == pytest.approx((0, 0))
