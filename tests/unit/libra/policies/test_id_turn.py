"""`id_turn`: votes by prompt and turn, and when one under way moves for them."""

import pytest

from libra.policies.routing.length_baselines import IdTurn, IdTurnConfig, TurnVotes
from tests.support.fake_backend import rng
from tests.unit.libra.policies.board import Board
from tests.unit.libra.policies.rivals import BUCKETS, completed, end, start, turn


def by_turn(*evidence) -> IdTurn:
    return IdTurn(IdTurnConfig(id_turn_buckets=BUCKETS), rng(), evidence=evidence)


def test_without_evidence_it_goes_by_load_for_the_degree():
    board, policy = Board((1, 4)), by_turn()
    assert [start(board, policy, board.arrive(group)[0]) for group in range(5)] == [1, 1, 1, 0, 1]


def test_the_rest_counts_not_the_total():
    """800 tokens in all, of which 50 were left after the first turn."""
    board, policy = Board((1, 4)), by_turn(completed(0, 800, 750), completed(0, 800, 750))
    (trajectory,) = board.arrive(0)
    assert start(board, policy, trajectory) == 1
    assert turn(board, policy, trajectory, 750) == 0


def test_prompts_differ():
    board, policy = Board((1, 4)), by_turn(*[completed(0, 800)] * 2, *[completed(1, 50)] * 2)
    assert [start(board, policy, board.arrive(group)[0]) for group in (0, 1)] == [1, 0]


def test_a_new_prompt_takes_after_all():
    board, policy = Board((1, 4)), by_turn(completed(5, 800), completed(6, 900), completed(7, 50))
    assert start(board, policy, board.arrive(0)[0]) == 1


def test_one_under_way_stays_where_votes_are_divided():
    divided = by_turn(completed(0, 800, 750), completed(0, 800, 600))
    board = Board((1, 4))
    (trajectory,) = board.arrive(0)
    assert start(board, divided, trajectory) == 1
    assert turn(board, divided, trajectory, 700) == 1


def test_one_beyond_all_that_was_seen_stays():
    board, policy = Board((1, 4)), by_turn(completed(0, 800))
    (trajectory,) = board.arrive(0)
    start(board, policy, trajectory)
    assert turn(board, policy, trajectory, 10) == 1


def test_it_learns_from_what_finishes():
    board, policy = Board((1, 4)), by_turn(completed(9, 5000))
    first, second = board.arrive(0, 2)
    start(board, policy, first)
    for _ in range(2):
        turn(board, policy, first, 10)
    end(board, policy, first, 20)
    assert policy._votes.shares(0, 0) == pytest.approx([0.75, 0.25])
    assert start(board, policy, second) == 0


def test_votes_are_bounded_and_old_ones_fade():
    votes = TurnVotes(BUCKETS, max_prompts=2)
    for prompt in range(5):
        votes.learn(completed(prompt, 50, *range(200)))
    assert len(votes) == 2
    assert max(votes._all) == 63
    for _ in range(3000):
        votes.learn(completed(0, 5000))
    assert sum(votes._all[0]) <= 1024
    assert votes.shares(9, 0)[0] < 0.01


@pytest.mark.parametrize("settings", [{"id_turn_buckets": ()}, {"max_queue_length": 0}])
def test_settings_that_mean_nothing_are_refused(settings):
    with pytest.raises(ValueError, match=r"must (name|be) at least"):
        IdTurnConfig(**settings)
