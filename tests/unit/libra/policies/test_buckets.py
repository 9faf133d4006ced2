"""Buckets: their checks, and which replica a bucket means."""

import pytest

from libra.policies.routing.buckets import Bucket, bucket_of, check_buckets, choose_by_bucket
from tests.unit.libra.policies.board import Board

BUCKETS = (Bucket("short", (1,), 10), Bucket("medium", (2,), 20), Bucket("long", (4, 8), 30))


def test_the_first_bucket_that_is_long_enough():
    assert [bucket_of(BUCKETS, tokens) for tokens in (1, 10, 10.5, 20, 30, 99)] == [0, 0, 1, 1, 2, 2]


def chosen(board: Board, wanted: int | None, trajectory: int, cap: int = 100) -> int | None:
    answer = choose_by_bucket(BUCKETS, wanted, board.state.trajectories[trajectory], board.state, cap)
    return None if answer is None else answer[0]


def newcomer(board: Board) -> int:
    (trajectory,) = board.arrive(1000 + board.next_trajectory)
    board.begin(trajectory)
    return trajectory


def test_a_bucket_goes_to_its_degrees():
    board = Board((1, 2, 4, 8))
    assert [chosen(board, wanted, newcomer(board)) for wanted in (0, 1, 2)] == [0, 1, 2]


def test_a_full_bucket_gives_to_the_larger_ones_first_then_to_the_smaller_then_to_any():
    board = Board((1, 2, 16))
    placed = []
    for _ in range(4):
        trajectory = newcomer(board)
        replica = chosen(board, 1, trajectory, cap=1)
        placed.append(replica)
        if replica is not None:
            board.submit(trajectory, replica)
    assert placed == [1, 0, 2, None]


def test_it_stays_at_home_where_the_bucket_is_served_or_has_no_room():
    board = Board((1, 2, 2))
    first, second = newcomer(board), newcomer(board)
    board.submit(first, 2)
    board.finish_turn(first, last=False)
    board.answer(first, 200)
    assert chosen(board, 1, first) == 2  # though 1 is empty
    board.submit(second, 0)
    board.finish_turn(second, last=False)
    board.answer(second, 200)
    assert chosen(board, 2, second) == 0  # no replica is long
    assert chosen(board, 1, second) == 1


def test_nothing_known_goes_by_load_for_the_degree_and_then_stays():
    board = Board((1, 4))
    trajectory = newcomer(board)
    assert chosen(board, None, trajectory) == 1
    board.submit(trajectory, 0)
    board.finish_turn(trajectory, last=False)
    board.answer(trajectory, 200)
    assert chosen(board, None, trajectory) == 0


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Bucket("", (1,), 5), "needs a name"),
        (lambda: Bucket("a", (), 5), "bucket a: tp must name"),
        (lambda: Bucket("a", (2, 2), 5), "each once"),
        (lambda: Bucket("a", (0,), 5), "at least 1"),
        (lambda: Bucket("a", (1,), 0), "max_tokens must be at least 1"),
        (lambda: check_buckets((), "x"), "x must name at least one"),
        (lambda: check_buckets((Bucket("a", (1,), 5), Bucket("a", (2,), 6)), "x"), "names must be unique"),
        (lambda: check_buckets((Bucket("a", (1,), 5), Bucket("b", (2,), 5)), "x"), "in order of max_tokens"),
    ],
)
def test_buckets_that_mean_nothing_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
