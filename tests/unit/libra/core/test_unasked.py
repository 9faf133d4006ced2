"""What others do who share the GPUs: replicas sleep, wake and get weights without an action of this controller."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import (
    NO_ACTION,
    NO_REPLICA,
    FailureKind,
    NodeId,
    Place,
    ReplicaId,
    ReplicaStatus,
    Supply,
    WeightVersion,
)
from libra.core.invariants import InvariantViolation
from libra.policies.recovery import Recovery, RecoveryConfig
from libra.policies.routing.load_balance import LoadBalance, LoadBalanceConfig
from tests.support.fake_backend import FakeWorld, controller, ready, rng
from tests.unit.libra.policies.board import Board

ZERO = ReplicaId(0)


def breaks(number):
    return pytest.raises(InvariantViolation, match=rf"^I{number}:")


def asleep(replica: int = 0) -> ev.ReplicaStopped:
    return ev.ReplicaStopped(NO_ACTION, ReplicaId(replica))


def published(version: int) -> ev.WeightsPublished:
    return ev.WeightsPublished(NO_ACTION, WeightVersion(version), 0.0, 0.0)


def loaded(version: int) -> ev.WeightsLoaded:
    return ev.WeightsLoaded(NO_ACTION, ZERO, WeightVersion(version), 0.0, 0.0)


def test_trajectories_of_a_replica_that_falls_asleep_go_on_elsewhere():
    board = Board((1, 1), training=False)
    router = LoadBalance(LoadBalanceConfig(), rng())
    (one,) = board.arrive(0)
    board.begin(one)
    board.submit(one, 0)
    assert board.ask(router, board.happens(asleep())) == []
    (again,) = board.ask(router, board.fail_turn(one, FailureKind.ABORTED))
    assert (again.replica_id, again.trajectory_id) == (1, one)
    board.state.recount()


def test_one_that_is_in_a_tool_meanwhile_lives_nowhere_when_it_returns():
    board = Board((1,), training=False)
    (one,) = board.arrive(0)
    board.begin(one)
    board.submit(one, 0)
    board.finish_turn(one, last=False)
    board.happens(asleep())
    board.answer(one, 120)
    trajectory = board.state.trajectories[one]
    assert (trajectory.place, trajectory.replica_id) == (Place.READY, NO_REPLICA)


def test_policies_neither_start_nor_stop_it_and_its_gpus_are_not_free():
    board = Board((4,), node_gpus=(0, 4))
    before = list(board.state.free_gpus)
    board.happens(asleep())
    assert list(board.state.free_gpus) == before
    board.state.recount()
    for action in (
        act.StartReplica(ZERO, 4, NodeId(0), ""),
        act.StopReplica(ZERO, ""),
        act.DrainReplica(ZERO, ""),
    ):
        with breaks(6):
            board.does(action)


def test_a_replica_that_was_lost_is_not_started_again_when_others_have_its_gpus():
    """Whether they come before the restart is due, or while it is under way."""
    for is_under_way in (False, True):
        board = Board((1, 1), training=False)
        recovery = Recovery(RecoveryConfig(), rng())
        (timer,) = board.ask(recovery, board.lose(0))
        due = ev.TimerFired(NO_ACTION, timer.key)
        if is_under_way:
            start_id = board.does(act.StartReplica(ZERO, 1, NodeId(0), ""))
            board.happens(asleep())
            board.happens(ev.ActionFailed(start_id, FailureKind.ABORTED, ""))
        else:
            board.happens(asleep())
        assert board.state.replicas[ZERO].status is ReplicaStatus.ASLEEP
        assert board.ask(recovery, due) == []
        board.happens(ready(0, 1))
        assert board.state.replicas[ZERO].status is ReplicaStatus.READY


def test_no_run_is_stalled_while_a_replica_sleeps():
    backend = FakeWorld(controller(Recovery(RecoveryConfig(), rng())))
    backend.start((1,), Supply.PULL)
    assert backend.controller.is_stalled()
    backend.send(asleep())
    assert not backend.controller.is_stalled()
    backend.send(ready(0, 1))
    assert backend.controller.is_stalled()


def test_i6_only_a_replica_that_is_known_and_not_asleep_can_fall_asleep():
    board = Board((1,))
    board.happens(asleep())
    for replica in (0, 7):
        with breaks(6):
            board.happens(asleep(replica))


def test_i4_a_replica_wakes_with_the_weights_published_last():
    board = Board((1,), training=False)
    board.happens(asleep())
    board.happens(published(2))
    with breaks(4):
        board.happens(ready(0, 1, version=1))
    board.happens(ready(0, 1, version=2))
    assert board.state.serving_version == 2


def test_i4_versions_rise_and_only_published_ones_are_loaded():
    board = Board((1,), training=False)
    board.happens(published(1))
    assert (board.state.trainer.version, board.state.serving_version) == (1, 0)
    with breaks(4):
        board.happens(loaded(2))
    board.happens(loaded(1))
    assert board.state.serving_version == 1
    with breaks(4):
        board.happens(published(1))


def test_a_controller_with_a_trainer_of_its_own_is_asked_about_its_weights():
    board = Board((1,))
    with breaks(6):
        board.happens(published(1))
    with breaks(6):
        board.happens(loaded(0))


def test_the_view_lists_replicas_by_status_and_follows_their_weights():
    board = Board((1, 1, 1), training=False)
    state = board.state

    def shown():
        state.recount()
        return [each.replica_id for each in state.replicas_in(ReplicaStatus.READY)], state.serving_version

    board.happens(published(1))
    assert shown() == ([0, 1, 2], 0)
    board.happens(asleep(2))
    board.happens(asleep(1))
    assert shown() == ([0], 0)
    assert [each.replica_id for each in state.replicas_in(ReplicaStatus.ASLEEP)] == [1, 2]
    board.happens(loaded(1))
    assert shown() == ([0], 1)
    board.happens(published(2))
    assert shown() == ([0], 1)
    board.happens(asleep(0))
    assert shown() == ([], 2)
