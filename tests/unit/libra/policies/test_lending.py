"""Replicas that train for a while: what is asked for in each state of a loan, and everything that sends it back."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, ReplicaStatus
from libra.policies.replanning.lending import Waits
from tests.support.lending import CHANGES, REPLICAS, TRAINER, LendingWorld, layout, planning


def lending_world(wants: int = 2, tp: int = 1, **settings) -> LendingWorld:
    """A world in which so many trainer replicas, of `tp` GPUs each, have just been asked for."""
    backend = LendingWorld.begin(planning(**settings), tp=tp)
    backend.want(wants)
    backend.train()
    return backend


def until(backend: LendingWorld, state: str) -> None:
    """Lead the only loan to a state."""
    for kind in (act.DrainReplica, act.StopReplica, act.ResizeTrainer):
        if backend.states != [state]:
            backend.end(backend.one(kind))
    assert backend.states == [state]


def asked(backend: LendingWorld, *kinds: type) -> list[act.Action]:
    return [action for kind in kinds for _, action in backend.of(kind)]


def all_end_well(backend: LendingWorld) -> None:
    """Nobody wants loans any more: replicas serve where they did, and the trainer is what it was."""
    backend.want(0)
    for _ in range(40):
        changes = [i for i in backend.able() if type(backend.pending[i]) in (*CHANGES, act.SetTimer)]
        if changes:
            backend.end(changes[0])
        else:
            backend.train()
    view = backend.controller.view
    assert [(r.tp, r.node_id, r.status) for r in view.replicas.values()] == [
        (tp, 0, ReplicaStatus.READY) for tp in REPLICAS
    ]
    assert view.trainer.node_gpus == TRAINER
    assert view.trainer.layout in (layout(4), layout(1, 4))
    assert backend.states == []


def test_a_replica_drains_stops_trains_and_comes_back():
    backend = lending_world()
    (drain,) = asked(backend, *CHANGES)
    assert drain == act.DrainReplica(1, "loan 1: 2 are wanted")  # of two GPUs: two of the trainer's
    backend.end(backend.one(act.DrainReplica))
    backend.end(backend.one(act.StopReplica))
    (grow,) = asked(backend, *CHANGES)
    assert grow == act.ResizeTrainer(layout(6), (2, 4), "loan 1: 2 are wanted", (1,))
    assert backend.states == ["fetching_state"]
    backend.train()  # the others train on
    backend.end(backend.one(act.ResizeTrainer))
    assert backend.states == ["active"]
    backend.want(0)
    backend.train()
    (shrink,) = asked(backend, *CHANGES)
    assert shrink == act.ResizeTrainer(layout(4), TRAINER, "loan 1: 0 are wanted", ())
    backend.end(backend.one(act.ResizeTrainer))
    (start,) = asked(backend, *CHANGES)
    assert start == act.StartReplica(1, 2, 0, "loan 1: 0 are wanted")
    all_end_well(backend)


@pytest.mark.parametrize("in_last_steps", [True, False])
def test_in_the_last_steps_the_next_loan_need_not_wait_for_another_step(in_last_steps):
    backend = lending_world()
    until(backend, "fetching_state")
    backend.planner._borrower.in_last_steps = in_last_steps
    backend.want(4)
    backend.train()
    assert backend.states == ["fetching_state"]
    backend.end(backend.one(act.ResizeTrainer))
    assert backend.states == (["active", "requested"] if in_last_steps else ["active"])


def test_loans_that_are_asked_for_together_join_together():
    backend = lending_world(4)
    for first in (True, False):
        assert len(asked(backend, act.DrainReplica)) == 1 + first
        backend.end(backend.one(act.DrainReplica))
        backend.end(backend.one(act.StopReplica))
        assert len(asked(backend, act.ResizeTrainer)) == 1 - first
    assert asked(backend, act.ResizeTrainer) == [
        act.ResizeTrainer(layout(8), (4, 4), "loan 1, 2: 4 are wanted", (1, 2))
    ]
    all_end_well(backend)


def test_one_comes_back_while_another_trains_on():
    backend = lending_world(4)
    for kind in (act.DrainReplica, act.StopReplica):
        for _ in range(2):
            backend.end(backend.one(kind))
    backend.end(backend.one(act.ResizeTrainer))
    backend.want(2)
    backend.train()
    assert asked(backend, *CHANGES) == [act.ResizeTrainer(layout(6), (2, 4), "loan 2: 2 are wanted", (1,))]
    all_end_well(backend)


@pytest.mark.parametrize("settings", [{"runtime_drain_before_reconfigure": False}, {"drain_s": 0.0}])
def test_without_draining_a_replica_stops_at_once(settings):
    backend = lending_world(**settings)
    assert asked(backend, *CHANGES) == [act.StopReplica(1, "loan 1: 2 are wanted")]
    all_end_well(backend)


@pytest.mark.parametrize("drained", [False, True])
def test_a_replica_that_is_lost_before_it_trains_ends_the_loan(drained):
    backend = lending_world()
    if drained:
        backend.end(backend.one(act.DrainReplica))
    backend.lose(1)
    assert asked(backend, *CHANGES) == [act.StartReplica(1, 2, 0, "loan 1: replica 1 was lost")]
    assert backend.states == []
    all_end_well(backend)


@pytest.mark.parametrize("stopped", [False, True])
def test_a_replica_that_is_lost_takes_the_others_of_its_loan_with_it(stopped):
    """Two serving replicas of two GPUs make one of the trainer's, of four."""
    backend = lending_world(1, tp=4)
    assert [drain.replica_id for drain in asked(backend, act.DrainReplica)] == [1, 2]
    backend.end(backend.one(act.DrainReplica))
    if stopped:
        backend.end(backend.one(act.StopReplica))
    backend.lose(2)
    if not stopped:
        backend.end(backend.one(act.StopReplica))
    assert [start.replica_id for start in asked(backend, *CHANGES)] == [1, 2]
    assert asked(backend, act.StartReplica)[0].reason == "loan 1: replica 2 was lost"
    all_end_well(backend)


def test_a_trainer_that_does_not_grow_ends_the_loan():
    backend = lending_world()
    until(backend, "fetching_state")
    backend.fail(act.ResizeTrainer, FailureKind.TIMEOUT)
    assert asked(backend, *CHANGES) == [act.StartReplica(1, 2, 0, "loan 1: out of luck")]
    all_end_well(backend)


def test_a_drain_that_fails_leaves_the_replica_serving():
    backend = lending_world()
    backend.want(0)
    backend.fail(act.DrainReplica, FailureKind.TIMEOUT)
    assert asked(backend, *CHANGES) == []
    assert backend.states == []
    all_end_well(backend)


@pytest.mark.parametrize(("worthwhile_s", "until_s"), [(100.0, 30.0), (7.0, 7.0)])
def test_turns_that_take_too_long_are_taken_up_elsewhere(worthwhile_s, until_s):
    backend = lending_world(drain_s=worthwhile_s, elastic_hybrid_join_timeout_s=60.0)
    (timer,) = asked(backend, act.SetTimer)
    assert timer.at_s == until_s
    backend.end(backend.one(act.SetTimer))
    assert asked(backend, act.StopReplica) == [act.StopReplica(1, "loan 1: 2 are wanted")]
    all_end_well(backend)


def test_members_of_a_loan_drain_as_long_as_the_slowest():
    backend = LendingWorld.begin(planning(), tp=4)
    backend.planner._drains = lambda view: {1: Waits(3.0, [], 0.0), 2: Waits(7.0, [], 0.0)}
    backend.want(1)
    backend.train()
    assert [timer.at_s for timer in asked(backend, act.SetTimer)] == [7.0]


def test_a_loan_that_takes_too_long_goes_back():
    """Its replica does not stop."""
    backend = lending_world(elastic_hybrid_join_timeout_s=60.0)
    backend.want(0)
    for at_s in (30.0, 60.0):
        assert asked(backend, act.SetTimer)[-1].at_s == at_s
        backend.end(backend.one(act.SetTimer))
    assert backend.states == ["returning"]
    backend.end(backend.one(act.StopReplica))
    assert asked(backend, act.StartReplica) == [act.StartReplica(1, 2, 0, "loan 1: requested took too long")]
    all_end_well(backend)


def test_a_trainer_that_waits_for_its_step_is_not_late():
    backend = lending_world(elastic_hybrid_join_timeout_s=60.0)
    backend.end(backend.one(act.DrainReplica))
    backend.end(backend.one(act.StopReplica))
    backend.now = 500.0
    backend.end(backend.one(act.SetTimer))
    assert backend.states == ["fetching_state"]
    backend.end(backend.one(act.ResizeTrainer))
    assert backend.states == ["active"]
    all_end_well(backend)


def test_a_world_that_keeps_its_trainer_is_asked_once():
    backend = lending_world()
    until(backend, "fetching_state")
    backend.fail(act.ResizeTrainer, FailureKind.REFUSED)
    backend.end(backend.one(act.StartReplica))
    backend.train(3)
    assert asked(backend, *CHANGES) == []
    all_end_well(backend)


def test_gpus_that_the_trainer_does_not_give_up_are_asked_for_again():
    backend = lending_world()
    until(backend, "active")
    backend.want(0)
    backend.train()
    backend.fail(act.ResizeTrainer, FailureKind.TIMEOUT)
    assert asked(backend, *CHANGES) == []
    backend.train()
    assert asked(backend, *CHANGES) == [act.ResizeTrainer(layout(4), TRAINER, "loan 1: 0 are wanted", ())]
    all_end_well(backend)


def test_all_loans_end_when_the_last_serving_replica_is_lost():
    """It might never come back, and without trajectories no train step would end the loan."""
    backend = lending_world(4)
    for kind in (act.DrainReplica, act.StopReplica):
        for _ in range(2):
            backend.end(backend.one(kind))
    backend.end(backend.one(act.ResizeTrainer))
    backend.lose(0)
    assert asked(backend, *CHANGES) == [
        act.ResizeTrainer(layout(4), TRAINER, "loan 1, 2: nobody else serves", ())
    ]
    all_end_well(backend)


@pytest.mark.parametrize("state", ["fetching_state", "active"])
def test_a_loan_returns_when_a_rank_on_its_gpus_is_lost(state):
    backend = lending_world()
    until(backend, state)
    backend.lose(1)
    if state != "active":  # the trainer has grown just before
        backend.end(backend.one(act.ResizeTrainer))
    (shrink,) = asked(backend, *CHANGES)
    assert (shrink.node_gpus, shrink.lent) == (TRAINER, ())
    assert shrink.reason.startswith("loan 1: a rank on the GPUs of replica")
    all_end_well(backend)


def test_a_loan_that_nobody_renews_ends():
    """No signal is formed while a replica is down."""
    backend = lending_world(elastic_hybrid_signal_ttl_steps=2)
    until(backend, "active")
    backend.lose(2)
    backend.train(3)
    assert asked(backend, act.ResizeTrainer) == [
        act.ResizeTrainer(layout(4), TRAINER, "loan 1: signal expired", ())
    ]
    all_end_well(backend)


def found(backend: LendingWorld, dp: int, *rollout_tp: int) -> None:
    """The search that is under way ends with this plan, which would halve a step."""
    times = (1.0, 1.0, 0.5, 2.0, 0.5, 0.1)
    backend.send(ev.PlanReady(backend.one(act.SolvePlan), layout(dp), rollout_tp, *times))


@pytest.mark.parametrize("dies", [False, True])
def test_another_plan_waits_for_loans_in_its_way_and_is_dropped_if_a_replica_dies(dies):
    planner = {
        "enabled": True,
        "plan_interval": 3,
        "reconfiguration_cost_s": 0.0,
        "runtime_reconfigure_training": True,
    }
    backend = lending_world(wants=0, **planner, runtime_online_replanning=False)
    while not backend.of(act.SolvePlan):  # the first look waits for all that the run began with
        backend.train()
    found(backend, 4, *REPLICAS)  # what there is
    backend.want(2)
    backend.train()
    until(backend, "active")
    backend.train(2)
    found(backend, 6, 4, 2)
    assert asked(backend, *CHANGES) == [
        act.ResizeTrainer(layout(4), TRAINER, "loan 1: a change of plans", ())
    ]
    if dies:
        backend.lose(0)
    backend.end(backend.one(act.ResizeTrainer))
    assert [start.replica_id for start in asked(backend, *CHANGES)] == [1]
    backend.end(backend.one(act.StartReplica))
    reasons = {change.reason for change in asked(backend, *CHANGES)}
    assert reasons == (set() if dies else {"plan 1"})


def test_a_replica_that_does_not_start_after_its_loan_is_left_to_the_recovery_policy():
    backend = lending_world()
    until(backend, "active")
    backend.want(0)
    backend.train()
    backend.end(backend.one(act.ResizeTrainer))
    backend.fail(act.StartReplica, FailureKind.TIMEOUT)
    assert asked(backend, act.SetTimer)[-1].key == "restart-replica:1"
    all_end_well(backend)
