"""What it costs that a replica leaves."""

import pytest

from libra.policies.replanning.lending import drains
from tests.support.costs import round_cost
from tests.unit.libra.policies.board import Board


def test_the_contexts_of_its_turns_are_computed_again():
    board = Board((4, 4))
    for trajectory in board.arrive(0, size=3, tokens=1_000):
        board.begin(trajectory)
        board.submit(trajectory, 0)
    busy, idle = drains(board.state, {4: round_cost(tp=4, prefill_per_token_s=1e-3)}, 100.0, 600.0).values()
    assert (busy.prefill_gpu_s, idle.prefill_gpu_s) == pytest.approx((4 * 3.0, 0.0))
