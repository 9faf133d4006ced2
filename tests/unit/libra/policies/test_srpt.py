"""`srpt`: who is served first, where, and when one leaves its prefix."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libra.core import actions as act
from libra.core.ids import DropReason, FailureKind
from libra.policies.routing.placement import Placement
from libra.policies.routing.srpt import Srpt, SrptConfig, WorkLedger
from tests.support.fake_backend import ready, rng
from tests.unit.libra.policies.board import Board, named
from tests.unit.libra.policies.rivals import completed, end, start, turn

EVIDENCE = [completed(prompt, 1000 * (prompt + 1)) for prompt in range(4) for _ in range(16)]
"""Prompt k's trajectories have about 1000 (k + 1) tokens."""


def srpt(*, known: bool = True, **settings) -> Srpt:
    return Srpt(SrptConfig(**settings), rng(), evidence=EVIDENCE if known else ())


@pytest.mark.parametrize(("order", "expected"), [("shortest", [1, 2, 3]), ("longest", [3, 2, 1])])
def test_those_that_wait_are_served_in_order(order, expected):
    board, policy = Board((1,)), srpt(order=order, max_queue_length=1)
    ids = [board.arrive(group)[0] for group in (0, 3, 1, 2)]
    assert [start(board, policy, i) for i in ids] == [0, None, None, None]
    of_prompt = dict(zip((0, 3, 1, 2), ids, strict=True))
    current, served = ids[0], []
    for _ in range(3):
        (current,) = named(end(board, policy, current), act.SubmitTurn)
        served.append(next(prompt for prompt, i in of_prompt.items() if i == current))
    assert served == expected


def test_a_shorter_one_does_not_queue_behind_longer_ones():
    board, policy = Board(()), srpt()
    assert start(board, policy, board.arrive(3)[0]) is None
    board.happens(ready(0, 1))
    assert start(board, policy, board.arrive(0)[0]) == 0


@pytest.mark.parametrize(("order", "sign"), [("shortest", 1), ("longest", -1)])
def test_priority_is_the_predicted_rest(order, sign):
    board, policy = Board((1,)), srpt(order=order)
    (trajectory,) = board.arrive(1)
    (submit,) = board.ask(policy, board.begin(trajectory))
    assert submit.priority * sign == pytest.approx(2000, rel=0.05)
    board.ask(policy, board.finish_turn(trajectory, last=False, output_tokens=1500))
    (submit,) = board.ask(policy, board.answer(trajectory, 200))
    assert submit.priority * sign == pytest.approx(500, rel=0.2)


def test_new_ones_go_where_least_work_is_outstanding_for_the_weight():
    board, policy = Board((1, 1)), srpt()
    assert [start(board, policy, board.arrive(group)[0]) for group in (3, 0, 1)] == [0, 1, 1]


def test_weights_are_degrees_unless_given():
    for weights, expected in (({}, [1, 1, 1, 0]), ({1: 1.0, 4: 1.0}, [0, 1, 0, 1])):
        board, policy = Board((1, 4)), srpt(weights=weights, known=False)
        assert [start(board, policy, board.arrive(group)[0]) for group in range(4)] == expected


def test_one_stays_with_its_prefix_unless_it_has_far_more_company():
    for ratio, expected in ((2.0, 1), (0.0, 0), (9.0, 0)):
        board, policy = Board((1,)), srpt(rebalance_ratio=ratio)
        ids = [board.arrive(group)[0] for group in (3, 3 + 4, 3 + 8)]
        for trajectory in ids:
            start(board, policy, trajectory)
        board.happens(ready(1, 1))
        assert turn(board, policy, ids[0], 10) == expected


def test_one_that_is_nearly_done_does_not_pay_for_a_move():
    board, policy = Board((1,)), srpt()
    ids = [board.arrive(group)[0] for group in (0, 3, 3 + 4)]
    for trajectory in ids:
        start(board, policy, trajectory)
    board.happens(ready(1, 1))
    board.ask(policy, board.finish_turn(ids[0], last=False, output_tokens=995))
    (submit,) = board.ask(policy, board.answer(ids[0], 900_000))
    assert submit.replica_id == 0


def test_one_whose_replica_was_lost_goes_elsewhere_and_its_work_with_it():
    board, policy = Board((1, 1)), srpt()
    (trajectory,) = board.arrive(0)
    assert start(board, policy, trajectory) == 0
    board.lose(0)
    (submit,) = board.ask(policy, board.fail_turn(trajectory, FailureKind.REPLICA_LOST))
    assert submit.replica_id == 1
    assert policy._work.load(0, board.state) == 0.0
    assert len(policy._work) == 1


def test_work_of_the_dropped_is_forgotten():
    board, policy = Board((1,)), srpt()
    (trajectory,) = board.arrive(0)
    start(board, policy, trajectory)
    board.finish_turn(trajectory, last=False)
    board.does(act.DropTrajectory(trajectory, DropReason.STALE, ""))
    board.complete(50)
    board.ask(policy, board.train(50))
    assert len(policy._work) == 0


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 1), st.integers(1, 999)), max_size=40))
def test_work_adds_up(bookings):
    board, ledger, expected = Board((1, 2)), WorkLedger(float), {}
    ledger.least(0.0, board.state, 1)  # sees the replicas
    for trajectory, replica, tokens in bookings:
        ledger.book(trajectory, replica, tokens)
        expected[trajectory] = (replica, tokens)
    for replica, tp in ((0, 1), (1, 2)):
        total = sum(tokens for at, tokens in expected.values() if at == replica)
        assert ledger.load(replica, board.state) == pytest.approx(total / tp)


@given(st.lists(st.integers(0, 5)))
def test_a_line_is_stable(ranks):
    board = Board(())
    placement = Placement(
        lambda trajectory, view: (0, "") if view.replicas else None,
        lambda trajectory: ranks[trajectory.group_id],
    )
    ids = [board.arrive(group)[0] for group in range(len(ranks))]
    arrivals = list(reversed(range(len(ranks))))  # So that ids cannot be what breaks ties.
    for group in arrivals:
        assert not placement.on_event(board.begin(ids[group]), board.state)
    served = [each.trajectory_id for each in placement.on_event(board.happens(ready(0, 1)), board.state)]
    assert served == [ids[group] for group in sorted(arrivals, key=lambda group: ranks[group])]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"weights": {1: 0.0}}, "weights must be positive"),
        ({"rebalance_ratio": 0.5}, "rebalance_ratio must be at least 1, or 0"),
        ({"max_queue_length": 0}, "max_queue_length must be at least 1"),
    ],
)
def test_settings_that_mean_nothing_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        SrptConfig(**settings)
