"""MigrateTrajectory in the controller's state: what may be asked, and where a trajectory lives afterwards."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import NO_REPLICA, DropReason, FailureKind, Place, ReplicaId, ReplicaStatus
from libra.core.invariants import InvariantViolation
from tests.unit.libra.policies.board import Board


def breaks(number):
    return pytest.raises(InvariantViolation, match=f"^I{number}:")


def in_tool() -> tuple[Board, int]:
    """A trajectory in its tool, which lives on replica 0 of three."""
    board = Board((1, 1, 1))
    (trajectory,) = board.arrive(0)
    board.begin(trajectory)
    board.submit(trajectory)
    board.finish_turn(trajectory, last=False)
    return board, trajectory


def move(trajectory, source=0, target=1) -> act.MigrateTrajectory:
    return act.MigrateTrajectory(trajectory, ReplicaId(source), ReplicaId(target), "")


def moved(action_id, trajectory, source=0, target=1) -> ev.TrajectoryMigrated:
    return ev.TrajectoryMigrated(
        action_id, trajectory, ReplicaId(source), ReplicaId(target), 64, 640, 0.0, 0.0
    )


def test_on_success_it_lives_on_the_target():
    board, trajectory = in_tool()
    action_id = board.does(move(trajectory))
    known, replicas = board.state.trajectories[trajectory], board.state.replicas
    assert (known.migrating, known.replica_id) == (True, 0)
    assert (replicas[1].num_incoming, replicas[1].num_resident) == (1, 0)
    board.happens(moved(action_id, trajectory))
    assert (known.migrating, known.replica_id) == (False, 1)
    assert [(r.num_incoming, r.num_resident) for r in replicas.values()] == [(0, 0), (0, 1), (0, 0)]
    board.state.recount()


def test_on_failure_it_lives_where_it_did():
    board, trajectory = in_tool()
    action_id = board.does(move(trajectory))
    board.happens(ev.ActionFailed(action_id, FailureKind.REFUSED, "no"))
    known = board.state.trajectories[trajectory]
    assert (known.migrating, known.replica_id, board.state.replicas[1].num_incoming) == (False, 0, 0)
    board.state.recount()


def test_i7_no_turn_and_no_second_copy_before_the_first_has_ended():
    board, trajectory = in_tool()
    action_id = board.does(move(trajectory))
    board.answer(trajectory, 200)
    for ask in (lambda: board.does(move(trajectory, 0, 2)), lambda: board.does(next_turn(board, trajectory))):
        with breaks(7):
            ask()
    board, trajectory = in_tool()
    action_id = board.does(move(trajectory))
    board.answer(trajectory, 200)
    board.happens(moved(action_id, trajectory))
    board.does(next_turn(board, trajectory, 1))


def next_turn(board, trajectory, replica=0) -> act.SubmitTurn:
    known = board.state.trajectories[trajectory]
    return act.SubmitTurn(trajectory, known.turn, ReplicaId(replica), known.prompt_tokens, 0, "")


def test_i7_only_of_what_rests_and_between_two_replicas_that_can():
    board, trajectory = in_tool()
    with breaks(7):
        board.does(move(trajectory, 0, 0))
    with breaks(6):
        board.does(move(trajectory, 0, 9))
    board.lose(1)
    for source, target in ((0, 1), (1, 2)):
        with breaks(7):
            board.does(move(trajectory, source, target))
    board.answer(trajectory, 200)
    board.submit(trajectory)
    with breaks(7):
        board.does(move(trajectory, 0, 2))


def test_i6_the_event_says_what_was_asked_for():
    board, trajectory = in_tool()
    action_id = board.does(move(trajectory))
    with breaks(6):
        board.happens(moved(action_id, trajectory, 0, 2))


@pytest.mark.parametrize("status", [ReplicaStatus.DRAINING, ReplicaStatus.DRAINED])
def test_a_replica_that_drains_may_give_away_but_not_take(status):
    board, trajectory = in_tool()
    drain_id = board.does(act.DrainReplica(ReplicaId(0), ""))
    if status is ReplicaStatus.DRAINED:
        board.happens(ev.ReplicaDrained(drain_id, ReplicaId(0)))
    with breaks(7):
        board.does(move(trajectory, 1, 0))
    action_id = board.does(move(trajectory))
    board.answer(trajectory, 200)
    assert board.state.trajectories[trajectory].replica_id == NO_REPLICA
    board.happens(moved(action_id, trajectory))
    assert board.state.trajectories[trajectory].replica_id == 1


def test_a_target_that_began_to_drain_is_no_home_for_one_that_rests():
    board, trajectory = in_tool()
    action_id = board.does(move(trajectory))
    board.answer(trajectory, 200)
    board.does(act.DrainReplica(ReplicaId(1), ""))
    board.happens(moved(action_id, trajectory))
    assert board.state.trajectories[trajectory].replica_id == NO_REPLICA
    board.state.recount()


@pytest.mark.parametrize("how", ["finished", "dropped"])
def test_it_may_outlive_its_trajectory(how):
    board, trajectory = in_tool()
    action_id = board.does(move(trajectory))
    if how == "finished":
        board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0))
    else:
        board.does(act.DropTrajectory(trajectory, DropReason.SURPLUS, ""))
    board.happens(moved(action_id, trajectory))
    assert [r.num_resident for r in board.state.replicas.values()] == [0, 0, 0]
    assert board.state.replicas[ReplicaId(1)].num_incoming == 0
    if how == "finished":
        known = board.state.trajectories[trajectory]
        assert (known.place, known.migrating, known.replica_id) == (Place.FINISHED, False, NO_REPLICA)
    board.state.recount()
