"""Who has GPUs: I11, and the ways in which replicas and the trainer come to them and lose them."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, NodeId, ReplicaId, ReplicaStatus
from libra.core.invariants import InvariantViolation
from tests.support.fake_backend import data_parallel, ready
from tests.unit.libra.policies.board import Board


def breaks(number):
    return pytest.raises(InvariantViolation, match=rf"^I{number}:")


def board(*tps: int, trainer: tuple[int, ...] = (0, 4), **config) -> Board:
    """Replicas on node 0 of two nodes of 8 GPUs."""
    return Board(tps, node_gpus=trainer, **config)


def start(replica: int, tp: int = 1, node: int = 0) -> act.StartReplica:
    return act.StartReplica(ReplicaId(replica), tp, NodeId(node), "")


def resize(*node_gpus: int) -> act.ResizeTrainer:
    return act.ResizeTrainer(data_parallel(sum(node_gpus)), node_gpus, "")


def free(known: Board) -> list[int]:
    known.state.recount()
    return list(known.state.free_gpus)


def fails(known: Board, action_id: int, kind: FailureKind = FailureKind.TIMEOUT) -> None:
    known.happens(ev.ActionFailed(action_id, kind, ""))


def test_i11_a_node_has_no_more_than_its_gpus():
    known = board(4, 2)
    with breaks(11):
        known.does(start(7, 4))
    known = board(4, 2)
    known.does(start(7, 4, node=1))
    assert free(known) == [2, 0]
    with breaks(11):
        known.does(start(8, 1, node=2))


def test_i11_the_cluster_holds_what_the_run_begins_with():
    with breaks(11):
        Board((1,), node_gpus=(9,))
    with breaks(11):
        board(4, 4, 1)


def test_a_replica_has_its_gpus_from_its_start_to_its_end():
    known = board(4)
    action_id = known.does(start(7, 2))
    assert free(known) == [2, 4]
    fails(known, action_id)
    assert free(known) == [4, 4]
    known.happens(ready(7, 2, known.does(start(7, 2))))
    known.happens(ev.ReplicaDrained(known.does(act.DrainReplica(ReplicaId(7), "")), ReplicaId(7)))
    stop_id = known.does(act.StopReplica(ReplicaId(7), ""))
    assert free(known) == [2, 4]
    known.happens(ev.ReplicaStopped(stop_id, ReplicaId(7)))
    assert free(known) == [4, 4]
    known.lose(0)
    assert free(known) == [8, 4]


def test_a_trainer_that_changes_has_what_both_layouts_need():
    known = board(4)
    action_id = known.does(resize(2, 2))
    assert free(known) == [2, 4]
    assert known.state.trainer.resizing
    known.happens(ev.TrainerResized(action_id, data_parallel(4), (2, 2), 0.0, 0.0))
    assert free(known) == [2, 6]
    assert not known.state.trainer.resizing
    fails(known, known.does(resize(0, 8)))
    assert free(known) == [2, 6]
    assert (known.state.trainer.layout, known.state.trainer.node_gpus) == (data_parallel(4), (2, 2))
    with breaks(11):
        known.does(resize(5, 2))


@pytest.mark.parametrize(
    "action",
    [
        act.ResizeTrainer(data_parallel(5), (0, 4), "its GPUs do not make the layout"),
        act.ResizeTrainer(data_parallel(4), (4,), "a node is missing"),
        act.ResizeTrainer((1, 1, 1, 4), (0, 4), "no whole layout"),
        act.ResizeTrainer(data_parallel(0), (0, 0), "nothing is left of it"),
    ],
    ids=lambda action: action.reason,
)
def test_a_layout_that_makes_no_sense_is_refused(action):
    with breaks(6):
        board().does(action)


def test_one_change_of_the_trainer_at_a_time_and_none_without_one():
    known = board()
    known.does(resize(0, 6))
    with breaks(6):
        known.does(resize(0, 8))
    with breaks(6):
        board(training=False).does(resize(0, 4))


def test_a_change_ends_as_the_change_that_it_is():
    known = board()
    action_id = known.does(resize(0, 6))
    with breaks(6):
        known.happens(ev.TrainerResized(action_id, data_parallel(8), (0, 8), 0.0, 0.0))


def test_steps_may_be_asked_for_while_the_trainer_changes():
    known = board(1)
    known.complete(0)
    known.does(resize(0, 6))
    known.train(0)
    assert known.state.trainer.version == 1


def test_a_replica_starts_once_and_comes_back_as_it_was():
    known = board(1)
    with breaks(6):
        known.does(start(0))
    known.does(start(7))
    with breaks(6):
        known.does(start(7))
    known.lose(0)
    for other in (start(0, tp=2), start(0, node=1)):
        with breaks(6):
            known.does(other)
    with breaks(6):
        known.happens(ready(0, 2))


def test_a_drain_that_is_cut_off_by_a_stop_does_not_make_the_replica_ready():
    known = board(1)
    drain_id = known.does(act.DrainReplica(ReplicaId(0), ""))
    stop_id = known.does(act.StopReplica(ReplicaId(0), ""))
    fails(known, drain_id, FailureKind.ABORTED)
    assert known.state.replicas[0].status is ReplicaStatus.STOPPING
    known.happens(ev.ReplicaStopped(stop_id, ReplicaId(0)))
    assert free(known) == [8, 4]


def test_a_drain_that_ends_after_the_stop_was_asked_for_changes_nothing():
    known = board(1)
    drain_id = known.does(act.DrainReplica(ReplicaId(0), ""))
    known.does(act.StopReplica(ReplicaId(0), ""))
    known.happens(ev.ReplicaDrained(drain_id, ReplicaId(0)))
    assert known.state.replicas[0].status is ReplicaStatus.STOPPING


@pytest.mark.parametrize("kind", [act.DrainReplica, act.StopReplica])
def test_a_replica_that_cannot_leave_is_wanted_again(kind):
    known = board(1)
    replica = known.state.replicas[0]
    assert replica.wanted
    action_id = known.does(kind(ReplicaId(0), ""))
    assert not replica.wanted
    fails(known, action_id)
    assert (replica.status, replica.wanted) == (ReplicaStatus.READY, True)


def test_a_replica_that_was_lost_can_be_told_to_stay_away():
    known = board(1)
    replica = known.state.replicas[0]
    known.lose(0)
    assert replica.wanted
    fails(known, known.does(act.StopReplica(ReplicaId(0), "")), FailureKind.REPLICA_LOST)
    assert (replica.status, replica.wanted) == (ReplicaStatus.LOST, False)
    with breaks(6):
        known.does(act.StopReplica(ReplicaId(0), "again"))
    known.does(start(0))
    assert replica.wanted


def test_a_past_without_one_entry_a_trajectory_is_refused():
    known = board()
    known.does(act.SolvePlan((), (), (), (), (), (), (), ""))
    with breaks(6):
        known.does(act.SolvePlan((1,), (1,), (1,), (1,), (), (), (), ""))


def test_where_the_world_does_not_tell_its_cluster_nobody_counts():
    known = Board((8, 8, 8))
    known.does(start(7, 8, node=5))
    assert free(known) == []
    with breaks(6):
        known.does(resize(4))


def test_a_run_without_a_trainer_has_all_gpus_for_replicas():
    known = Board((8,), node_gpus=(0, 0), training=False)
    assert free(known) == [0, 8]
