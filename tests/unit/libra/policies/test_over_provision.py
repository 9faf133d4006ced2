"""`over_provision`: how many groups begin, and what becomes of those that a step does not need."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import DropReason, FailureKind, Place, Supply, TrajectoryId
from libra.policies.over_provision import OverProvision, OverProvisionConfig
from tests.support.fake_backend import arrival, rng
from tests.unit.libra.policies.board import Board, named

WAKE = "over_provision:dropped"


def provision(**settings) -> OverProvision:
    wide = {"batch_size": 4, "n_samples": 2, "max_concurrent_rollouts": 100, "over_provision_factor": 1.5}
    return OverProvision(
        OverProvisionConfig(**{**wide, "prefetch_trajectories": 1, "max_head_offpolicyness": 1, **settings}),
        rng(),
    )


def dropping(**settings) -> OverProvision:
    return provision(surplus="drop", **{"max_head_offpolicyness": 0} | settings)


def full(groups: int = 9, bound: int = 1) -> Board:
    board = Board((1,), bound=bound)
    board.state.source_exhausted = True
    for group in range(groups):
        board.arrive(group, 2)
    return board


def up(board: Board, trajectory: int) -> None:
    """A start that the policy asked for ends."""
    pending = next(
        i
        for i, a in board.state.pending.items()
        if isinstance(a, act.StartTrajectory) and a.trajectory_id == trajectory
    )
    board.happens(ev.TrajectoryStarted(pending, TrajectoryId(trajectory)))


def done(board: Board, policy, *trajectories: int) -> list[act.Action]:
    """From the start to the end, each in one turn; what the policy says."""
    actions = []
    for trajectory in trajectories:
        up(board, trajectory)
        board.submit(trajectory)
        actions += board.ask(policy, board.finish_turn(trajectory, last=True))
        actions += board.ask(policy, board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0)))
    return actions


@pytest.mark.parametrize("make", [provision, dropping])
@pytest.mark.parametrize(("factor", "groups"), [(1.0, 2), (1.5, 3), (2.0, 4)])
def test_so_many_groups_begin_for_those_that_a_step_takes(make, factor, groups):
    board = full()
    started = named(board.ask(make(over_provision_factor=factor)), act.StartTrajectory)
    assert started == list(range(2 * groups))


def test_what_is_carried_over_counts_in_the_next_round():
    board, policy = full(), provision()
    board.ask(policy)
    assert done(board, policy, 0, 1, 2, 3) == []
    trained = board.train(0, 1)
    assert named(board.ask(policy, trained), act.StartTrajectory) == [
        6,
        7,
    ]  # staleness lets one in, the limit two
    board.publish()
    assert named(board.ask(policy, board.load(0)), act.StartTrajectory) == [8, 9]
    assert board.state.trajectories[4].place is Place.STARTING


def test_the_staleness_gate_holds_as_well():
    board, policy = full(), provision(over_provision_factor=9.0)
    assert len(named(board.ask(policy), act.StartTrajectory)) == 8


def test_surplus_is_dropped_in_whole_groups_when_enough_are_complete():
    board, policy = full(bound=0), dropping()
    board.ask(policy)
    up(board, 4)
    board.submit(4)
    actions = done(board, policy, 0, 1, 2, 3)
    assert named(actions, act.DropTrajectory) == [5]
    assert named(actions, act.AbortTurn) == [4]
    assert [a.key for a in actions if isinstance(a, act.SetTimer)] == [WAKE]
    assert named(actions, act.StartTrajectory) == []  # nobody begins before the step does
    failed = board.fail_turn(4, FailureKind.ABORTED)
    (drop,) = board.ask(policy, failed)
    assert (drop.trajectory_id, drop.drop_reason) == (4, DropReason.SURPLUS)
    assert list(board.state.complete_groups) == [0, 1]
    assert board.state.num_groups_discarded == 1


def test_a_turn_that_ends_instead_of_being_aborted_is_dropped_before_it_finishes():
    board, policy = full(bound=0), dropping()
    board.ask(policy)
    up(board, 4)
    board.submit(4)
    done(board, policy, 0, 1, 2, 3)
    assert named(board.ask(policy, board.finish_turn(4, last=True)), act.DropTrajectory) == [4]
    assert 2 not in board.state.groups


def test_finished_members_of_a_surplus_group_go_first():
    """Or the group would be complete with a part of its samples."""
    board, policy = full(bound=0), dropping(n_samples=2)
    board.ask(policy)
    actions = done(board, policy, 5, 0, 1, 2, 3)
    assert named(actions, act.DropTrajectory) == [5, 4]


def test_the_trainer_is_woken_once_the_last_is_dropped():
    board, policy = full(bound=0), dropping()
    board.ask(policy)
    up(board, 4)
    board.submit(4)
    done(board, policy, 0, 1, 2, 3)
    timer = next(i for i, a in board.state.pending.items() if isinstance(a, act.SetTimer))
    assert board.ask(policy, board.happens(ev.TimerFired(timer, WAKE))) == []
    actions = board.ask(policy, board.fail_turn(4, FailureKind.ABORTED))
    assert [type(a) for a in actions] == [act.DropTrajectory, act.SetTimer]


def test_groups_begin_again_when_the_next_step_would_find_them_fresh():
    board, policy = full(bound=0), dropping()
    board.ask(policy)
    done(board, policy, 0, 1, 2, 3)
    step = board.does(act.StartTrainStep((0, 1), 4, board.state.groups[0].num_tokens * 2, ""))
    assert named(board.ask(policy), act.StartTrajectory) == []
    trained = board.happens(ev.TrainStepFinished(step, 1, 4, 440, 0.0, 0.0))
    assert named(board.ask(policy, trained), act.StartTrajectory) == []
    board.publish()
    assert named(board.ask(policy, board.load(0)), act.StartTrajectory) == [6, 7, 8, 9, 10, 11]


def test_with_a_bound_groups_begin_while_the_step_is_made():
    board, policy = full(bound=1), dropping(max_head_offpolicyness=1)
    board.ask(policy)
    done(board, policy, 0, 1, 2, 3)
    board.does(act.StartTrainStep((0, 1), 4, board.state.groups[0].num_tokens * 2, ""))
    assert named(board.ask(policy), act.StartTrajectory) == [6, 7, 8, 9, 10, 11]


def test_a_late_member_of_a_dropped_group_is_dropped():
    board, policy = full(2, bound=0), dropping()
    board.state.supply = Supply.PUSH
    board.happens(arrival(50, 7, 2, 0))
    board.ask(policy)
    done(board, policy, 0, 1, 2, 3)
    late = board.happens(arrival(51, 7, 2, 1))
    assert named(board.ask(policy, late), act.DropTrajectory) == [51]
    assert 7 not in board.state.groups


def test_without_a_trainer_only_concurrency_counts():
    policy = dropping(training=False)
    board = full()
    assert len(named(board.ask(policy), act.StartTrajectory)) == 18


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"over_provision_factor": 0.9}, "over_provision_factor must lie in"),
        ({"max_head_offpolicyness": 0}, "surplus: carry needs max_head_offpolicyness of at least 1"),
        ({"prefetch_trajectories": 0}, "prefetch_trajectories must be at least 1"),
        ({"max_concurrent_rollouts": 0}, "max_concurrent_rollouts must be at least 1"),
    ],
)
def test_settings_that_mean_nothing_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        OverProvisionConfig(**settings)
