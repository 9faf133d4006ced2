"""What planning and lending make of a replica that is given up for good, and why plans are declined."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind
from tests.support.lending import REPLICAS, TRAINER, LendingWorld, layout, planning

GIVEN_UP = 2
"""Of two GPUs."""


def world_without_one(**settings) -> LendingWorld:
    """Planning has begun, and then a replica dies that nobody starts again."""
    backend = LendingWorld.begin(planning(**settings), max_restarts=0)
    backend.train()
    while settings and not backend.of(act.SolvePlan):  # the first look waits for all that the run began with
        backend.train()
    if settings:
        backend.fail(act.SolvePlan, FailureKind.REFUSED)
    backend.lose(GIVEN_UP)
    return backend


def test_the_next_look_is_for_those_that_are_left_and_at_once():
    backend = world_without_one(enabled=True, elastic_hybrid_planning_enabled=False, plan_interval=50)
    backend.train()
    ((_, asked),) = backend.of(act.SolvePlan)
    assert (asked.rollout_tp, asked.reason) == (REPLICAS[:GIVEN_UP], "given up")
    placement = backend.lending.pool.placement
    assert [replica.replica_id for replica in placement.replicas] == [0, 1]
    assert len(placement.idle) == sum(backend.controller.view.free_gpus)


def test_the_next_plan_may_use_its_gpus():
    backend = world_without_one(
        enabled=True, elastic_hybrid_planning_enabled=False, reconfiguration_cost_s=0.0
    )
    backend.train()
    times = (1.0, 1.0, 0.5, 2.0, 0.5, 0.1)
    backend.send(ev.PlanReady(backend.one(act.SolvePlan), layout(sum(TRAINER)), REPLICAS, *times))
    ((_, start),) = backend.of(act.StartReplica)
    assert start == act.StartReplica(len(REPLICAS), REPLICAS[GIVEN_UP], 0, "plan 1")
    backend.end(backend.one(act.StartReplica))
    assert sum(backend.controller.view.free_gpus) == sum(TRAINER)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"min_gain_ratio": 0.6}, "it gains 1.0 s a step (predicted), and the least gain is 1.2 s"),
        (
            {"reconfiguration_cost_s": 99.0, "plan_interval": 20, "plain_gain_ratio": 0.6},
            "it gains 20.0 s in 20 steps, and costs 99.0 s (predicted)",
        ),
        ({"reconfiguration_cost_s": 199.0}, "it gains 96.0 s in 96 steps, and costs 199.0 s (predicted)"),
        ({"runtime_manage_rollout_processes": False}, "runtime_manage_rollout_processes rules it out"),
        ({"runtime_rollout_reconfigure_strategy": "blue_green"}, "blue_green needs spare GPUs"),
    ],
)
def test_a_plan_is_declined_with_its_reason_and_nothing_else_happens(settings, reason):
    backend = world_without_one(enabled=True, elastic_hybrid_planning_enabled=False, **settings)
    backend.train()
    times = (1.0, 1.0, 0.5, 2.0, 0.5, 0.1)
    # With one TP size, the made-up turns' shares would add to the made-up gain.
    mixed = (6, 2) if "blue_green" in reason else (4, 2, 1)
    (declined,) = backend.send(ev.PlanReady(backend.one(act.SolvePlan), layout(sum(TRAINER)), mixed, *times))
    assert isinstance(declined, act.DeclinePlan)
    assert reason in declined.reason


def test_replicas_are_lent_as_before():
    backend = world_without_one()
    backend.want(2)
    backend.train()
    ((_, drain),) = backend.of(act.DrainReplica)
    assert drain.replica_id == 1


def test_where_none_is_left_the_placement_stays():
    """There is no plan without a replica; what is complete is still trained on."""
    backend = world_without_one()
    for replica_id in (0, 1):
        backend.lose(replica_id)
    assert not backend.lending.let_go(backend.controller.view)
    assert len(backend.lending.pool.placement.replicas) == len(REPLICAS)
