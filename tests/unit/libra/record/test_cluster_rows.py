"""`pools` and `plans`: who had the GPUs, and what was planned, told by events and actions alone."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, NodeId, ReplicaId
from libra.record.derived.cluster import ClusterRows
from tests.support.fake_backend import data_parallel, ready, run_started

ROLES = ("train", "rollout", "transition", "idle")


class Told:
    """Two replicas of two GPUs on node 0, and a trainer of four on node 1, of two nodes of eight."""

    def __init__(self) -> None:
        self.rows = ClusterRows()
        self.now = 0.0
        self.next_id = 0
        self.happens(run_started(node_gpus=(0, 4)))
        for replica in (0, 1):
            self.happens(ready(replica, 2))

    def happens(self, event: ev.Event, after: float = 0.0) -> None:
        self.now += after
        self.rows.on_event(event, self.now)

    def does(self, action: act.Action, after: float = 0.0) -> int:
        self.now += after
        self.next_id += 1
        self.rows.on_action(self.next_id, action, self.now)
        return self.next_id

    def fails(self, action_id: int, kind: FailureKind = FailureKind.TIMEOUT, after: float = 0.0) -> None:
        self.happens(ev.ActionFailed(action_id, kind, ""), after)

    def pools(self) -> list[tuple[float, ...]]:
        """Time, then GPUs that train, roll out, are in transition, idle."""
        return [(row["t_s"], *(row[f"{role}_gpus"] for role in ROLES)) for row in self.rows.pools.rows()]

    def ask(self, reason: str = "drift") -> int:
        return self.does(act.SolvePlan((), (), (), (), (), (), (), reason))

    def found(self, action_id: int, num_gpus: int, *rollout: int, after: float = 1.0) -> None:
        times = (1.0, 1.0, 1.0, 1.0, 1.0, after)
        self.happens(ev.PlanReady(action_id, data_parallel(num_gpus), rollout, *times), after)

    def plans(self) -> list[tuple[object, ...]]:
        rows = self.rows.plans.rows()
        return [(row["reason"], row["status"], row["applied_s"], row["rollout_tp"]) for row in rows]


@pytest.fixture
def told() -> Told:
    return Told()


def test_a_replica_from_its_start_to_its_stop(told):
    action_id = told.does(act.StartReplica(ReplicaId(7), 4, NodeId(0), ""), after=10.0)
    told.happens(ready(7, 4, action_id), after=5.0)
    told.happens(ev.ReplicaDrained(99, ReplicaId(7)), after=5.0)  # that it was to drain changes nothing
    stop_id = told.does(act.StopReplica(ReplicaId(7), ""), after=1.0)
    told.happens(ev.ReplicaStopped(stop_id, ReplicaId(7)), after=1.0)
    assert told.pools() == [
        (0.0, 4, 4, 0, 8),
        (10.0, 4, 4, 4, 4),
        (15.0, 4, 8, 0, 4),
        (20.0, 4, 4, 4, 4),
        (22.0, 4, 4, 0, 8),
    ]


def test_what_fails_goes_back_to_what_it_was(told):
    told.fails(told.does(act.StartReplica(ReplicaId(7), 4, NodeId(0), ""), after=1.0), after=1.0)
    told.fails(told.does(act.StopReplica(ReplicaId(0), ""), after=1.0), after=1.0)
    told.fails(told.does(act.ResizeTrainer(data_parallel(6), (0, 6), ""), after=1.0), after=1.0)
    assert told.pools() == [
        (0.0, 4, 4, 0, 8),
        (1.0, 4, 4, 4, 4),
        (2.0, 4, 4, 0, 8),
        (3.0, 4, 2, 2, 8),
        (4.0, 4, 4, 0, 8),
        (5.0, 4, 4, 2, 6),
        (6.0, 4, 4, 0, 8),
    ]


def test_a_trainer_that_moves_stands_still_with_the_gpus_of_both_layouts(told):
    action_id = told.does(act.ResizeTrainer(data_parallel(5), (2, 3), ""), after=10.0)
    told.now = 40.0
    told.happens(ev.TrainerResized(action_id, data_parallel(5), (2, 3), 30.0, 40.0))
    assert told.pools()[1:] == [(10.0, 4, 4, 2, 6), (30.0, 0, 4, 6, 6), (40.0, 5, 4, 0, 7)]
    assert (told.rows.take_resize_s(), told.rows.take_resize_s()) == (10.0, 0.0)


def test_gpus_of_a_lost_replica_are_idle_and_it_is_down_until_somebody_gives_it_up(told):
    told.happens(ev.ReplicaLost(ReplicaId(0)), after=10.0)
    told.fails(told.does(act.StopReplica(ReplicaId(0), ""), after=5.0), FailureKind.REPLICA_LOST)
    told.happens(ev.ReplicaLost(ReplicaId(1)), after=5.0)
    assert told.pools()[1:] == [(10.0, 4, 2, 0, 10), (20.0, 4, 0, 0, 12)]
    told.rows.replicas.run_over(50.0, {})
    lives = [(life.end_s, life.down_s) for life in told.rows.replicas.values()]
    assert lives == [(15.0, 5.0), (50.0, 30.0)]


def test_a_plan_is_applied_when_everything_is_as_it_says(told):
    told.found(told.ask(), 6, 4, 2)
    stop_id = told.does(act.StopReplica(ReplicaId(0), ""))
    start_id = told.does(act.StartReplica(ReplicaId(2), 4, NodeId(0), ""))
    resize_id = told.does(act.ResizeTrainer(data_parallel(6), (0, 6), ""))
    told.happens(ev.ReplicaStopped(stop_id, ReplicaId(0)), after=1.0)
    told.happens(ev.TrainerResized(resize_id, data_parallel(6), (0, 6), 2.0, 2.0), after=1.0)
    assert told.plans()[1][1] == "dropped"
    told.happens(ready(2, 4, start_id), after=1.0)
    assert told.plans() == [("start", "applied", 0.0, "2:2"), ("drift", "applied", 4.0, "4:2")]


def test_a_plan_that_is_in_force_already_is_kept_and_one_that_another_overtakes_is_dropped(told):
    told.found(told.ask("first"), 4, 2, 2)
    told.found(told.ask("second"), 4, 2)
    told.found(told.ask("third"), 4, 2, 2)
    told.fails(told.ask("fourth"), FailureKind.REFUSED)
    kinds = [(reason, status) for reason, status, *_ in told.plans()]
    assert kinds == [
        ("start", "applied"),
        ("first", "kept"),
        ("second", "dropped"),
        ("third", "kept"),
        ("fourth", "refused"),
    ]
    assert told.rows.plans.rows()[-1]["train_gpus"] == -1


def test_a_world_that_does_not_tell_its_cluster_has_no_rows():
    rows = ClusterRows()
    rows.on_event(run_started(), 0.0)
    rows.on_event(ready(0, 2), 0.0)
    assert rows.pools.rows() == rows.plans.rows() == []


def test_gpus_on_loan_have_a_role_of_their_own_and_leave_the_plan_as_it_is(told):
    """Replica 1 trains from 13 to 30; a search meanwhile finds the plan of the start."""
    stop_id = told.does(act.StopReplica(ReplicaId(1), ""), after=10.0)
    told.happens(ev.ReplicaStopped(stop_id, ReplicaId(1)), after=1.0)
    grow_id = told.does(act.ResizeTrainer(data_parallel(6), (2, 4), "", (1,)))
    told.now = 13.0
    told.happens(ev.TrainerResized(grow_id, data_parallel(6), (2, 4), 12.0, 13.0))
    assert told.pools()[1:] == [
        (10.0, 4, 2, 2, 8),
        (11.0, 4, 2, 2, 8),
        (12.0, 0, 2, 6, 8),
        (13.0, 4, 2, 0, 8),
    ]
    assert [row["lent_gpus"] for row in told.rows.pools.rows()] == [0, 0, 0, 0, 2]
    told.found(told.ask("interval"), 4, 2, 2)
    assert told.plans()[1:] == [("interval", "kept", 14.0, "2:2")]
    told.now = 20.0
    shrink_id = told.does(act.ResizeTrainer(data_parallel(4), (0, 4), ""))
    told.now = 30.0
    told.happens(ev.TrainerResized(shrink_id, data_parallel(4), (0, 4), 29.0, 30.0))
    start_id = told.does(act.StartReplica(ReplicaId(1), 2, NodeId(0), ""))
    told.happens(ready(1, 2, start_id), after=10.0)
    assert told.pools()[5:] == [(29.0, 0, 2, 6, 8), (30.0, 4, 2, 2, 8), (40.0, 4, 4, 0, 8)]
    assert [row["lent_gpus"] for row in told.rows.pools.rows()][5:] == [0, 0, 0]


def test_a_loan_that_the_trainer_does_not_take_is_idle_again(told):
    stop_id = told.does(act.StopReplica(ReplicaId(1), ""), after=10.0)
    told.happens(ev.ReplicaStopped(stop_id, ReplicaId(1)))
    told.fails(told.does(act.ResizeTrainer(data_parallel(6), (2, 4), "", (1,))), after=5.0)
    assert told.pools()[1:] == [(10.0, 4, 2, 2, 8), (15.0, 4, 2, 0, 10)]
