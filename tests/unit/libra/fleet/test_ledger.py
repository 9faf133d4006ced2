"""The ledger's guarantees, one story each."""

import pytest

from libra.fleet.controller import FleetController
from libra.fleet.events import GrantGpus, SleepRank, StopPipeline, WakeRank
from libra.fleet.pipeline import gpu_ids, gpu_set
from libra.fleet.view import FleetPlan, Grant, Move, PlanRefused
from tests.unit.libra.fleet.pools import Priority, Role, Scripted, ev, pool, spec


def _two(num_gpus: int = 4, **config: object) -> tuple[FleetController, Scripted]:
    """Pipelines a (train 0, 1) and b (train 2, 3), rollout of both on all four GPUs; engines exist, asleep."""
    script = Scripted()
    fleet = pool(num_gpus, script, **config)
    for name, train in (("a", (0, 1)), ("b", (2, 3))):
        fleet.handle(0, ev.PipelineRegistered(spec(name, train, tuple(range(4)))))
        fleet.handle(0, ev.PipelineAdmitted(name))
        fleet.handle(0, ev.GpusRequested(name, Role.ACTOR_INFER, Priority.INITIALIZATION))
        script.next = FleetPlan(grant=(Grant(f"{name}_actor_infer"),))
        fleet.handle(0, ev.DemandOpened(name, 0, 4))
        fleet.handle(0, ev.GpusReleased(name, Role.ACTOR_INFER))
    return fleet, script


def _wake(fleet: FleetController, script: Scripted, name: str, *ranks: int, at: float = 1.0) -> None:
    script.next = FleetPlan(wake=tuple(Move(name, rank) for rank in ranks))
    for command in fleet.handle(at, ev.Tick()).commands:
        assert isinstance(command, WakeRank)
        fleet.handle(at, ev.RankAwake(name, command.rank, command.epoch))


def test_a_gang_gets_gpus_only_when_their_memory_is_confirmed() -> None:
    """Sleep is ordered at once, the grant waits for the answer."""
    fleet, script = _two()
    _wake(fleet, script, "b", 0, 1, 2)
    script.next = FleetPlan(sleep=(Move("b", 0), Move("b", 1)), grant=(Grant("a_actor_train"),))
    ordered = fleet.handle(2, ev.GpusRequested("a", Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING)).commands
    first, second = [command for command in ordered if isinstance(command, SleepRank)]
    assert len(ordered) == 2
    assert gpu_ids(fleet.view.promised) == (0, 1)
    assert not fleet.handle(3, ev.RankAsleep("b", 0, first.epoch)).commands
    (granted,) = fleet.handle(4, ev.RankAsleep("b", 1, second.epoch)).commands
    assert isinstance(granted, GrantGpus)
    assert granted.gpus == gpu_set((0, 1))


def test_an_answer_to_an_old_command_has_no_effect() -> None:
    """Epochs rise with every command to a rank."""
    fleet, script = _two()
    _wake(fleet, script, "a", 0)
    script.next = FleetPlan(sleep=(Move("a", 0),))
    (sleep,) = fleet.handle(2, ev.Tick()).commands
    assert isinstance(sleep, SleepRank)
    fleet.handle(3, ev.RankAsleep("a", 0, sleep.epoch - 1))
    assert fleet.view.pipelines["a"].draining == 1
    fleet.handle(3, ev.RankAsleep("a", 0, sleep.epoch))
    assert fleet.view.pipelines["a"].asleep == 0b1111


def test_a_request_cancelled_after_its_grant_leaves_nothing() -> None:
    """The grant was on its way to somebody who no longer waits."""
    fleet, script = _two()
    script.next = FleetPlan(grant=(Grant("a_actor_train"),))
    assert fleet.handle(1, ev.GpusRequested("a", Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING)).commands
    fleet.handle(2, ev.RequestCancelled("a", Role.ACTOR_TRAIN))
    assert fleet.view.free == fleet.view.all_gpus


def test_a_plan_that_cannot_be_changes_nothing() -> None:
    """GPU 0 would go to two ranks."""
    fleet, script = _two()
    script.next = FleetPlan(wake=(Move("a", 1), Move("a", 0), Move("b", 0)))
    with pytest.raises(PlanRefused, match=r"F4.*\(0,\)"):
        fleet.handle(1, ev.Tick())
    assert fleet.view.pipelines["a"].asleep == 0b1111


def test_release_and_request_are_one() -> None:
    """The second half is refused, so the first has not happened."""
    fleet, script = _two()
    script.next = FleetPlan(grant=(Grant("a_actor_train"),))
    fleet.handle(1, ev.GpusRequested("a", Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING))
    wrong = ev.GpusRequested("a", Role.CRITIC, Priority.CRITIC_TRAINING)
    step = fleet.handle(2, ev.GpusReleased("a", Role.ACTOR_TRAIN, wrong))
    assert "registered without this cluster" in step.refused
    assert gpu_ids(fleet.view.free) == (2, 3)


def test_one_pipeline_that_does_not_answer_is_quarantined_and_the_other_goes_on() -> None:
    """Its GPUs come back when it has stopped."""
    fleet, script = _two(move_timeout_s=10)
    script.next = FleetPlan(wake=(Move("a", 0), Move("b", 1)))
    step = fleet.handle(1, ev.Tick())
    woken = {c.pipeline_id: c for c in step.commands if isinstance(c, WakeRank)}
    assert step.look_again_s == 11
    fleet.handle(2, ev.RankAwake("b", 1, woken["b"].epoch))
    (stop,) = fleet.handle(11, ev.Tick()).commands
    assert isinstance(stop, StopPipeline)
    assert stop.pipeline_id == "a"
    assert gpu_ids(fleet.view.free) == (2, 3)
    assert fleet.view.pipelines["b"].active == 0b10
    fleet.handle(12, ev.PipelineStopped("a"))
    assert gpu_ids(fleet.view.free) == (0, 2, 3)


def test_who_is_silent_for_a_lease_is_closed() -> None:
    """A heartbeat renews it."""
    fleet, _ = _two(lease_s=5)
    fleet.handle(4, ev.Heartbeat("b"))
    step = fleet.handle(5, ev.Tick())
    assert [command.pipeline_id for command in step.commands] == ["a"]
    assert step.look_again_s == 9


def test_a_strict_failure_cancels_who_waits_for_its_gpus() -> None:
    """A35, A36: nothing is granted afterwards, and the ledger is empty."""
    fleet, script = _two(strict=True)
    _wake(fleet, script, "a", 2)
    script.next = FleetPlan(sleep=(Move("a", 2),), grant=(Grant("b_actor_train"),))
    fleet.handle(2, ev.GpusRequested("b", Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING))
    stops = fleet.handle(3, ev.PipelineFailed("a", "broke")).commands
    assert stops == (StopPipeline("a", "broke"), StopPipeline("b", "strict: a failed: broke"))
    assert not any(fleet.handle(4, ev.PipelineStopped(name)).commands for name in "ab")
    assert (fleet.view.free, fleet.view.promised, fleet.view.gangs) == (0b1111, 0, {})


@pytest.mark.parametrize(
    ("config", "events", "stopping", "unhealthy"),
    [
        ({}, [ev.PipelineClosed("a")], 0b01, 0),
        ({}, [ev.PipelineFailed("a", "broke")], 0b01, 0b01),
        ({}, [ev.PipelineClosed("a"), ev.PipelineFailed("a", "killed")], 0b01, 0b01),
        ({"lease_s": 5}, [ev.Heartbeat("b"), ev.Tick()], 0b01, 0b01),
        ({"strict": True}, [ev.PipelineFailed("a", "broke")], 0b11, 0b01),
    ],
    ids=["closed", "failed", "killed while it stops", "silent", "strict"],
)
def test_only_gpus_of_a_failed_pipeline_are_unhealthy(config, events, stopping, unhealthy) -> None:
    """Until their memory is confirmed free."""
    fleet, script = _two(**config)
    _wake(fleet, script, "a", 0)
    _wake(fleet, script, "b", 1)
    for event in events:
        fleet.handle(9, event)
    assert (fleet.view.stopping, fleet.view.unhealthy, fleet.view.free) == (stopping, unhealthy, 0b1100)
    fleet.handle(10, ev.PipelineStopped("a"))
    assert (fleet.view.unhealthy, fleet.view.free) == (0, 0b1101)
