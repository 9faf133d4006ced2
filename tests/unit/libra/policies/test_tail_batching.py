"""`tail_batching`: which prompts are set aside, when they run, and that none is set aside for ever."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import DropReason, Supply
from libra.policies.over_provision import TailBatching, TailBatchingConfig
from tests.support.fake_backend import rng
from tests.unit.libra.policies.board import Board, named
from tests.unit.libra.policies.rivals import completed, end

EVIDENCE = [completed(prompt, 100) for prompt in range(20)] + [
    completed(prompt, 5000) for prompt in range(90, 95)
]
"""Prompts from 90 on are long."""


def tail(evidence=EVIDENCE, **settings) -> TailBatching:
    wide = {"batch_size": 2, "n_samples": 1, "max_concurrent_rollouts": 100, "max_head_offpolicyness": 9}
    config = TailBatchingConfig(**{**wide, "prefetch_trajectories": 1, **settings})
    return TailBatching(config, rng(), evidence=evidence)


def backlog(*prompts: int, exhausted: bool = True) -> Board:
    board = Board()
    board.state.source_exhausted = exhausted
    for prompt in prompts:
        board.arrive(prompt)
    return board


def started(board: Board, policy) -> list[int]:
    """Prompts (groups) in the order in which they start."""
    groups = {i: t.group_id for i, t in board.state.trajectories.items()}
    return [groups[i] for i in named(board.ask(policy), act.StartTrajectory)]


def test_long_prompts_gather_into_a_round_of_their_own():
    board = backlog(0, 90, 1, 2, 91, 3, 4, 5)
    # Two long ones are there when the first round begins: they make it up, and the rest follows.
    assert started(board, tail()) == [90, 91, 0, 1, 2, 3, 4, 5]


def test_one_long_prompt_waits_for_another_while_more_may_come():
    board, policy = backlog(0, 90, 1, 2, exhausted=False), tail()
    assert started(board, policy) == [0, 1, 2]
    board.arrive(91)
    board.arrive(3)
    assert started(board, policy) == [3, 90, 91]  # the short round is completed first


def test_the_last_long_prompt_runs_when_no_more_can_come():
    assert started(backlog(90), tail()) == [90]
    board = backlog(90, exhausted=False)
    board.state.supply = Supply.PUSH
    assert started(board, tail()) == [90]


def test_two_rounds_of_long_prompts_wait_for_nobody():
    board, policy = backlog(0, 90, exhausted=False), tail()
    assert started(board, policy) == [0]
    for prompt in (91, 92):
        board.arrive(prompt)
    assert started(board, policy) == []
    board.arrive(93)
    assert started(board, policy) == [
        90,
        91,
        92,
    ]  # one makes up the short round, two are the next; 93 waits for more


def test_a_long_round_whose_prompts_are_gone_is_over():
    board, policy = backlog(90, 91, exhausted=False), tail(max_concurrent_rollouts=1)
    assert started(board, policy) == [90]
    board.does(act.DropTrajectory(1, DropReason.STALE, ""))
    board.arrive(0)
    pending = next(i for i, a in board.state.pending.items() if isinstance(a, act.StartTrajectory))
    board.happens(ev.TrajectoryStarted(pending, 0))
    board.submit(0)
    assert named(end(board, policy, 0), act.StartTrajectory) == [2]


def test_prompts_set_aside_do_not_count_as_backlog():
    board, policy = backlog(90, exhausted=False), tail()
    assert [type(action) for action in board.ask(policy)] == [act.FetchPrompts]


def test_a_group_that_has_begun_is_completed_first():
    board, policy = Board(), tail(n_samples=3, max_concurrent_rollouts=2)
    board.state.source_exhausted = True
    ids = board.arrive(0, 3)
    board.arrive(1, 3)
    assert named(board.ask(policy), act.StartTrajectory) == ids[:2]
    pending = next(i for i, a in board.state.pending.items() if isinstance(a, act.StartTrajectory))
    board.happens(ev.TrajectoryStarted(pending, ids[0]))
    board.submit(ids[0])
    assert named(end(board, policy, ids[0]), act.StartTrajectory) == [ids[2]]


def test_nothing_is_long_before_enough_have_finished():
    board = backlog(0, 90, exhausted=False)
    assert started(board, tail(EVIDENCE[-3:])) == [0, 90]


def test_staleness_bounds_what_begins():
    board = backlog(*range(8))
    assert started(board, tail(max_head_offpolicyness=0)) == [0, 1]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"tail_quantile": 1.0}, "tail_quantile must lie between 0 and 1"),
        ({"prefetch_trajectories": 0}, "prefetch_trajectories must be at least 1"),
    ],
)
def test_settings_that_mean_nothing_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        TailBatchingConfig(**settings)
