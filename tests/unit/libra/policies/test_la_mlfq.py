"""`la_mlfq`: scouts and who waits for them, history and its time to live, demotion between turns and in flight."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import DropReason, FailureKind
from libra.policies.routing.la_mlfq import BucketHistory, LaMlfq, LaMlfqConfig, TurnWatch
from tests.support.fake_backend import rng
from tests.unit.libra.policies.board import Board, named
from tests.unit.libra.policies.rivals import BUCKETS, abort, completed, end, fire, start, timers, turn

DEMOTION = "la_mlfq:demotion"


def mlfq(evidence=(), **settings) -> LaMlfq:
    return LaMlfq(LaMlfqConfig(la_mlfq_buckets=BUCKETS, **settings), rng(), evidence=evidence)


def scouted(board: Board, policy, size: int = 3) -> list[int]:
    """A group, started: the first is on its way."""
    ids = board.arrive(0, size)
    assert [start(board, policy, i) for i in ids] == [0] + [None] * (size - 1)
    return ids


def test_the_first_sample_scouts_in_the_shortest_bucket_and_its_siblings_wait():
    board, policy = Board((4, 1)), mlfq()
    first, *others = board.arrive(0, 3)
    assert start(board, policy, first) == 1
    assert [start(board, policy, other) for other in others] == [None, None]
    assert timers(board) == [DEMOTION, "la_mlfq:scout:0"]


@pytest.mark.parametrize(("tokens", "replica"), [(50, 0), (5000, 1)])
def test_siblings_follow_a_scout_that_has_ended(tokens, replica):
    board, policy = Board((1, 4)), mlfq()
    first, *others = scouted(board, policy)
    actions = end(board, policy, first, tokens)
    assert named(actions, act.SubmitTurn) == others
    assert {a.replica_id for a in actions if isinstance(a, act.SubmitTurn)} == {replica}


def test_siblings_follow_a_scout_that_is_demoted_and_so_do_later_ones():
    board, policy = Board((1, 4)), mlfq()
    first, second, third = board.arrive(0, 3)
    start(board, policy, first)
    start(board, policy, second)
    board.ask(policy, board.finish_turn(first, last=False, output_tokens=101))
    actions = board.ask(policy, board.answer(first, 300))
    assert [(a.trajectory_id, a.replica_id) for a in actions if isinstance(a, act.SubmitTurn)] == [
        (second, 1),
        (first, 1),
    ]
    assert start(board, policy, third) == 1


def test_siblings_wait_no_longer_than_the_timeout():
    board, policy = Board((1, 4)), mlfq(la_mlfq_scout_timeout_s=30.0)
    _, *others = scouted(board, policy)
    actions = fire(board, policy, "la_mlfq:scout:0")
    assert board.state.now == 30.0
    assert named(actions, act.SubmitTurn) == others


def test_a_timer_that_cannot_be_set_lets_siblings_go():
    board, policy = Board((1, 4)), mlfq()
    _, *others = scouted(board, policy)
    action_id = next(i for i, a in board.state.pending.items() if getattr(a, "key", "") == "la_mlfq:scout:0")
    failed = board.happens(ev.ActionFailed(action_id, FailureKind.REFUSED, "late"))
    assert named(board.ask(policy, failed), act.SubmitTurn) == others


def test_siblings_of_a_scout_that_was_dropped_go_at_the_next_poll():
    board, policy = Board((1, 4)), mlfq()
    first, *others = scouted(board, policy)
    board.finish_turn(first, last=False)
    board.does(act.DropTrajectory(first, DropReason.STALE, ""))
    assert named(board.ask(policy), act.SubmitTurn) == others


def test_a_sibling_that_was_dropped_while_it_waited_is_passed_over():
    board, policy = Board((1, 4)), mlfq()
    first, second, third = scouted(board, policy)
    board.does(act.DropTrajectory(second, DropReason.SURPLUS, ""))
    assert named(end(board, policy, first), act.SubmitTurn) == [third]


def test_one_alone_starts_by_its_predicted_length_and_short_while_nothing_is_known():
    board = Board((1, 4))
    assert start(board, mlfq(), board.arrive(0)[0]) == 0
    assert start(board, mlfq([completed(9, 5000)]), board.arrive(1)[0]) == 1


def test_a_prompt_in_the_history_needs_no_scout_until_its_time_is_over():
    board, policy = Board((1, 4)), mlfq(la_mlfq_history_ttl=2)
    first, second = board.arrive(0, 2)
    start(board, policy, first)
    end(board, policy, first, 5000)
    assert start(board, policy, second) == 1
    board.state.trainer.version = 2
    for trajectory in (third := board.arrive(0 + 7, 2)):
        board.state.trajectories[trajectory].prompt_id = 0
    assert [start(board, policy, i) for i in third] == [0, None]


def test_history_is_the_mean_within_its_time_and_bounded():
    history = BucketHistory(ttl=2, max_prompts=2)
    history.learn(completed(0, 100), 0)
    history.learn(completed(0, 300), 1)
    assert history.mean_tokens(0, 2) == 200
    assert history.mean_tokens(0, 3) is None
    history.learn(completed(0, 50), 3)
    assert history.mean_tokens(0, 3) == 50
    history.learn(completed(1, 5), 3)
    history.learn(completed(2, 5), 3)
    assert (len(history), history.mean_tokens(0, 3)) == (2, None)


def test_demotion_between_turns_and_never_back():
    board, policy = Board((1, 4)), mlfq()
    (only,) = board.arrive(0)
    assert start(board, policy, only) == 0
    assert turn(board, policy, only, 100) == 0
    assert turn(board, policy, only, 1) == 1
    assert turn(board, policy, only, 1) == 1


def test_a_turn_past_its_limit_is_aborted_and_goes_on_in_the_next_bucket():
    board, policy = Board((1, 4)), mlfq(la_mlfq_migration_threshold=80)
    (only,) = board.arrive(0)
    start(board, policy, only)
    actions = fire(board, policy, DEMOTION)
    assert board.state.now == pytest.approx(
        101 / 50
    )  # the bucket's 100 and one more, at the speed assumed first
    assert named(actions, act.AbortTurn) == [only]
    (submit,) = [a for a in abort(board, policy, only, 120) if isinstance(a, act.SubmitTurn)]
    assert (submit.replica_id, submit.prompt_tokens) == (1, 220)
    assert timers(board) == []  # nothing above the last bucket


def test_the_threshold_spares_short_turns():
    board, policy = Board((1, 4)), mlfq(la_mlfq_migration_threshold=3000)
    start(board, policy, board.arrive(0)[0])
    fire(board, policy, DEMOTION)
    assert board.state.now == pytest.approx(3000 / 50)


def test_an_estimate_that_was_wrong_interrupts_once():
    board, policy = Board((1, 4)), mlfq(la_mlfq_migration_threshold=80)
    (only,) = board.arrive(0)
    start(board, policy, only)
    fire(board, policy, DEMOTION)
    (submit,) = abort(board, policy, only, 30)
    assert submit.replica_id == 0
    assert timers(board) == []


def test_no_turn_is_aborted_that_could_not_move():
    board, policy = Board((1, 4)), mlfq(la_mlfq_migration_threshold=80, max_queue_length=1)
    first, second = board.arrive(0)[0], board.arrive(1)[0]
    start(board, policy, first)
    assert start(board, policy, second) == 1  # the shortest bucket is full
    assert named(fire(board, policy, DEMOTION), act.AbortTurn) == []


def test_a_turn_that_has_ended_meanwhile_is_left_alone():
    board, policy = Board((1, 4)), mlfq(la_mlfq_migration_threshold=80)
    (only,) = board.arrive(0)
    start(board, policy, only)
    board.ask(policy, board.finish_turn(only, last=False))
    assert fire(board, policy, DEMOTION) == []


def test_speed_and_wait_are_learned_from_turns():
    board, watch = Board((1, 4)), TurnWatch()
    first, second = board.arrive(0)[0], board.arrive(1)[0]
    for trajectory in (first, second):
        board.begin(trajectory)
    submit_id = board.submit(first, 0)
    times = (0.0, 5.0, 10.0, 20.0)  # 10 s until the first token, then 100 more in 10 s
    watch.learn(
        ev.TurnFinished(submit_id, first, 0, 0, 100, 101, 0, 0, 0, 0, 0, 0, *times, "end", "shell"),
        board.state,
    )
    board.submit(second, 0)
    (timer,) = watch.watch(30.0, second, 200, board.state)
    assert timer.at_s == pytest.approx(30.0 + 10.0 + 20.0)


def test_a_turn_that_turned_out_slower_is_looked_at_again():
    board, watch = Board((1,)), TurnWatch()
    first, second = board.arrive(0)[0], board.arrive(1)[0]
    for trajectory in (first, second):
        board.begin(trajectory)
        submit_id = board.submit(trajectory, 0)
    list(watch.watch(0.0, first, 100, board.state))
    times = (0.0, 0.0, 0.0, 10.0)
    watch.learn(
        ev.TurnFinished(submit_id, second, 0, 0, 100, 101, 0, 0, 0, 0, 0, 0, *times, "end", "shell"),
        board.state,
    )
    over: list[int] = []
    (timer,) = watch.fired(2.0, board.state, over)
    assert (over, timer.at_s) == ([], pytest.approx(10.0))
    assert list(watch.fired(timer.at_s, board.state, over)) == []
    assert over == [first]


def test_memory_is_that_of_live_trajectories():
    board, policy = Board((1, 4)), mlfq()
    for group in range(20):
        first, *others = board.arrive(group, 3)
        for trajectory in (first, *others):
            start(board, policy, trajectory)
        board.finish_turn(first, last=False)
        for trajectory in (first, *others):
            board.does(act.DropTrajectory(trajectory, DropReason.STALE, ""))
    board.complete(99)
    board.ask(policy, board.train(99))
    assert (len(policy._levels), len(policy._scouts), policy._scouts._held) == (0, 0, {})


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"la_mlfq_buckets": ()}, "la_mlfq_buckets must name"),
        ({"la_mlfq_scout_timeout_s": -1.0}, "must not be negative"),
        ({"la_mlfq_history_ttl": 0}, "la_mlfq_history_ttl must be at least 1"),
        ({"la_mlfq_migration_threshold": 0}, "la_mlfq_migration_threshold must be at least 1"),
        ({"max_queue_length": 0}, "max_queue_length must be at least 1"),
    ],
)
def test_settings_that_mean_nothing_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        LaMlfqConfig(**settings)
