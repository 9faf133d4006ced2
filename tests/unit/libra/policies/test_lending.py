"""Replicas that train for a while: what is asked for in each state of a loan, and everything that sends it back."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, ReplicaStatus
from libra.policies.replanning.lending import Waits
from tests.support.lending import CHANGES, REPLICAS, TRAINER, LendingWorld, layout, planning


def lending_world(wants: int = 2, tp: int = 1, **settings) -> LendingWorld:
    """A world in which so many trainer replicas, of `tp` GPUs each, have just been asked for."""
    world = LendingWorld.begin(planning(**settings), tp=tp)
    world.want(wants)
    world.train()
    return world


def until(world: LendingWorld, state: str) -> None:
    """Lead the only loan to a state."""
    for kind in (act.DrainReplica, act.StopReplica, act.ResizeTrainer):
        if world.states != [state]:
            world.end(world.one(kind))
    assert world.states == [state]


def asked(world: LendingWorld, *kinds: type) -> list[act.Action]:
    return [action for kind in kinds for _, action in world.of(kind)]


def all_end_well(world: LendingWorld) -> None:
    """Nobody wants loans any more: replicas serve where they did, and the trainer is what it was."""
    world.want(0)
    for _ in range(40):
        changes = [i for i in world.able() if type(world.pending[i]) in (*CHANGES, act.SetTimer)]
        if changes:
            world.end(changes[0])
        else:
            world.train()
    view = world.controller.view
    assert [(r.tp, r.node_id, r.status) for r in view.replicas.values()] == [
        (tp, 0, ReplicaStatus.READY) for tp in REPLICAS
    ]
    assert view.trainer.node_gpus == TRAINER
    assert view.trainer.layout in (layout(4), layout(1, 4))
    assert world.states == []


def test_a_replica_drains_stops_trains_and_comes_back():
    world = lending_world()
    (drain,) = asked(world, *CHANGES)
    assert drain == act.DrainReplica(1, "loan 1: 2 are wanted")  # of two GPUs: two of the trainer's
    world.end(world.one(act.DrainReplica))
    world.end(world.one(act.StopReplica))
    (grow,) = asked(world, *CHANGES)
    assert grow == act.ResizeTrainer(layout(6), (2, 4), "loan 1: 2 are wanted", (1,))
    assert world.states == ["fetching_state"]
    world.train()  # the others train on
    world.end(world.one(act.ResizeTrainer))
    assert world.states == ["active"]
    world.want(0)
    world.train()
    (shrink,) = asked(world, *CHANGES)
    assert shrink == act.ResizeTrainer(layout(4), TRAINER, "loan 1: 0 are wanted", ())
    world.end(world.one(act.ResizeTrainer))
    (start,) = asked(world, *CHANGES)
    assert start == act.StartReplica(1, 2, 0, "loan 1: 0 are wanted")
    all_end_well(world)


@pytest.mark.parametrize("in_last_steps", [True, False])
def test_in_the_last_steps_the_next_loan_need_not_wait_for_another_step(in_last_steps):
    world = lending_world()
    until(world, "fetching_state")
    world.planner._borrower.in_last_steps = in_last_steps
    world.want(4)
    world.train()
    assert world.states == ["fetching_state"]
    world.end(world.one(act.ResizeTrainer))
    assert world.states == (["active", "requested"] if in_last_steps else ["active"])


def test_loans_that_are_asked_for_together_join_together():
    world = lending_world(4)
    for first in (True, False):
        assert len(asked(world, act.DrainReplica)) == 1 + first
        world.end(world.one(act.DrainReplica))
        world.end(world.one(act.StopReplica))
        assert len(asked(world, act.ResizeTrainer)) == 1 - first
    assert asked(world, act.ResizeTrainer) == [
        act.ResizeTrainer(layout(8), (4, 4), "loan 1, 2: 4 are wanted", (1, 2))
    ]
    all_end_well(world)


def test_one_comes_back_while_another_trains_on():
    world = lending_world(4)
    for kind in (act.DrainReplica, act.StopReplica):
        for _ in range(2):
            world.end(world.one(kind))
    world.end(world.one(act.ResizeTrainer))
    world.want(2)
    world.train()
    assert asked(world, *CHANGES) == [act.ResizeTrainer(layout(6), (2, 4), "loan 2: 2 are wanted", (1,))]
    all_end_well(world)


@pytest.mark.parametrize("settings", [{"runtime_drain_before_reconfigure": False}, {"drain_s": 0.0}])
def test_without_draining_a_replica_stops_at_once(settings):
    world = lending_world(**settings)
    assert asked(world, *CHANGES) == [act.StopReplica(1, "loan 1: 2 are wanted")]
    all_end_well(world)


@pytest.mark.parametrize("drained", [False, True])
def test_a_replica_that_is_lost_before_it_trains_ends_the_loan(drained):
    world = lending_world()
    if drained:
        world.end(world.one(act.DrainReplica))
    world.lose(1)
    assert asked(world, *CHANGES) == [act.StartReplica(1, 2, 0, "loan 1: replica 1 was lost")]
    assert world.states == []
    all_end_well(world)


@pytest.mark.parametrize("stopped", [False, True])
def test_a_replica_that_is_lost_takes_the_others_of_its_loan_with_it(stopped):
    """Two serving replicas of two GPUs make one of the trainer's, of four."""
    world = lending_world(1, tp=4)
    assert [drain.replica_id for drain in asked(world, act.DrainReplica)] == [1, 2]
    world.end(world.one(act.DrainReplica))
    if stopped:
        world.end(world.one(act.StopReplica))
    world.lose(2)
    if not stopped:
        world.end(world.one(act.StopReplica))
    assert [start.replica_id for start in asked(world, *CHANGES)] == [1, 2]
    assert asked(world, act.StartReplica)[0].reason == "loan 1: replica 2 was lost"
    all_end_well(world)


def test_a_trainer_that_does_not_grow_ends_the_loan():
    world = lending_world()
    until(world, "fetching_state")
    world.fail(act.ResizeTrainer, FailureKind.TIMEOUT)
    assert asked(world, *CHANGES) == [act.StartReplica(1, 2, 0, "loan 1: out of luck")]
    all_end_well(world)


def test_a_drain_that_fails_leaves_the_replica_serving():
    world = lending_world()
    world.want(0)
    world.fail(act.DrainReplica, FailureKind.TIMEOUT)
    assert asked(world, *CHANGES) == []
    assert world.states == []
    all_end_well(world)


@pytest.mark.parametrize(("worthwhile_s", "until_s"), [(100.0, 30.0), (7.0, 7.0)])
def test_turns_that_take_too_long_are_taken_up_elsewhere(worthwhile_s, until_s):
    world = lending_world(drain_s=worthwhile_s, elastic_hybrid_join_timeout_s=60.0)
    (timer,) = asked(world, act.SetTimer)
    assert timer.at_s == until_s
    world.end(world.one(act.SetTimer))
    assert asked(world, act.StopReplica) == [act.StopReplica(1, "loan 1: 2 are wanted")]
    all_end_well(world)


def test_members_of_a_loan_drain_as_long_as_the_slowest():
    world = LendingWorld.begin(planning(), tp=4)
    world.planner._drains = lambda view: {1: Waits(3.0, [], 0.0), 2: Waits(7.0, [], 0.0)}
    world.want(1)
    world.train()
    assert [timer.at_s for timer in asked(world, act.SetTimer)] == [7.0]


def test_a_loan_that_takes_too_long_goes_back():
    """Its replica does not stop."""
    world = lending_world(elastic_hybrid_join_timeout_s=60.0)
    world.want(0)
    for at_s in (30.0, 60.0):
        assert asked(world, act.SetTimer)[-1].at_s == at_s
        world.end(world.one(act.SetTimer))
    assert world.states == ["returning"]
    world.end(world.one(act.StopReplica))
    assert asked(world, act.StartReplica) == [act.StartReplica(1, 2, 0, "loan 1: requested took too long")]
    all_end_well(world)


def test_a_trainer_that_waits_for_its_step_is_not_late():
    world = lending_world(elastic_hybrid_join_timeout_s=60.0)
    world.end(world.one(act.DrainReplica))
    world.end(world.one(act.StopReplica))
    world.now = 500.0
    world.end(world.one(act.SetTimer))
    assert world.states == ["fetching_state"]
    world.end(world.one(act.ResizeTrainer))
    assert world.states == ["active"]
    all_end_well(world)


def test_a_world_that_keeps_its_trainer_is_asked_once():
    world = lending_world()
    until(world, "fetching_state")
    world.fail(act.ResizeTrainer, FailureKind.REFUSED)
    world.end(world.one(act.StartReplica))
    world.train(3)
    assert asked(world, *CHANGES) == []
    all_end_well(world)


def test_gpus_that_the_trainer_does_not_give_up_are_asked_for_again():
    world = lending_world()
    until(world, "active")
    world.want(0)
    world.train()
    world.fail(act.ResizeTrainer, FailureKind.TIMEOUT)
    assert asked(world, *CHANGES) == []
    world.train()
    assert asked(world, *CHANGES) == [act.ResizeTrainer(layout(4), TRAINER, "loan 1: 0 are wanted", ())]
    all_end_well(world)


def test_all_loans_end_when_the_last_serving_replica_is_lost():
    """It might never come back, and without trajectories no train step would end the loan."""
    world = lending_world(4)
    for kind in (act.DrainReplica, act.StopReplica):
        for _ in range(2):
            world.end(world.one(kind))
    world.end(world.one(act.ResizeTrainer))
    world.lose(0)
    assert asked(world, *CHANGES) == [
        act.ResizeTrainer(layout(4), TRAINER, "loan 1, 2: nobody else serves", ())
    ]
    all_end_well(world)


@pytest.mark.parametrize("state", ["fetching_state", "active"])
def test_a_loan_returns_when_a_rank_on_its_gpus_is_lost(state):
    world = lending_world()
    until(world, state)
    world.lose(1)
    if state != "active":  # the trainer has grown just before
        world.end(world.one(act.ResizeTrainer))
    (shrink,) = asked(world, *CHANGES)
    assert (shrink.node_gpus, shrink.lent) == (TRAINER, ())
    assert shrink.reason.startswith("loan 1: a rank on the GPUs of replica")
    all_end_well(world)


def test_a_loan_that_nobody_renews_ends():
    """No signal is formed while a replica is down."""
    world = lending_world(elastic_hybrid_signal_ttl_steps=2)
    until(world, "active")
    world.lose(2)
    world.train(3)
    assert asked(world, act.ResizeTrainer) == [
        act.ResizeTrainer(layout(4), TRAINER, "loan 1: signal expired", ())
    ]
    all_end_well(world)


def found(world: LendingWorld, dp: int, *rollout_tp: int) -> None:
    """The search that is under way ends with this plan, which would halve a step."""
    times = (1.0, 1.0, 0.5, 2.0, 0.5, 0.1)
    world.send(ev.PlanReady(world.one(act.SolvePlan), layout(dp), rollout_tp, *times))


@pytest.mark.parametrize("dies", [False, True])
def test_another_plan_waits_for_loans_in_its_way_and_is_dropped_if_a_replica_dies(dies):
    planner = {
        "enabled": True,
        "plan_interval": 3,
        "reconfiguration_cost_s": 0.0,
        "runtime_reconfigure_training": True,
    }
    world = lending_world(wants=0, **planner, runtime_online_replanning=False)
    while not world.of(act.SolvePlan):  # the first look waits for all that the run began with
        world.train()
    found(world, 4, *REPLICAS)  # what there is
    world.want(2)
    world.train()
    until(world, "active")
    world.train(2)
    found(world, 6, 4, 2)
    assert asked(world, *CHANGES) == [act.ResizeTrainer(layout(4), TRAINER, "loan 1: a change of plans", ())]
    if dies:
        world.lose(0)
    world.end(world.one(act.ResizeTrainer))
    assert [start.replica_id for start in asked(world, *CHANGES)] == [1]
    world.end(world.one(act.StartReplica))
    reasons = {change.reason for change in asked(world, *CHANGES)}
    assert reasons == (set() if dies else {"plan 1"})


def test_a_replica_that_does_not_start_after_its_loan_is_left_to_the_recovery_policy():
    world = lending_world()
    until(world, "active")
    world.want(0)
    world.train()
    world.end(world.one(act.ResizeTrainer))
    world.fail(act.StartReplica, FailureKind.TIMEOUT)
    assert asked(world, act.SetTimer)[-1].key == "restart-replica:1"
    all_end_well(world)
