"""Requests that are wrong, late or repeated, and pipelines that go while something of theirs is under way."""

import pytest

from libra.fleet.allocators.fair_share import FairShare
from libra.fleet.allocators.registry import make_allocator
from libra.fleet.events import WakeRank
from libra.fleet.view import FleetPlan, GangState, Grant, Move, PlanRefused
from tests.support.fleet_backend import FleetWorld
from tests.unit.libra.fleet.pools import Priority, Role, content, ev, spec

PAIR = (0, 1)


@pytest.fixture
def backend() -> FleetWorld:
    """a, ab and c on two GPUs, built and asleep; all answers take 5 s."""
    made = FleetWorld(2, FairShare(), lambda: 5.0)
    made.add(*(spec(name, PAIR, PAIR) for name in ("a", "ab", "c")))
    made.run(100)
    return made


@pytest.mark.parametrize(
    ("event", "problem"),
    [
        (ev.DemandOpened("a", 0, 4, unit="groups"), "demand of a: counted in groups; give trajectories"),
        (ev.ProgressReported("a", 0, 1, 4, unit="tokens"), "demand of a: counted in tokens"),
        (ev.DemandOpened("a", 0, 0), "demand of a: target 0 must be above 0"),
        (ev.GpusReleased("a", Role.ACTOR_INFER), "a_actor_infer: it has no GPUs; it was released already"),
        (ev.GpusReleased("a", Role.CRITIC), "a_critic: it has no GPUs"),
        (ev.GpusReleased("x", Role.ACTOR_TRAIN), "x_actor_train: it has no GPUs"),
        (ev.GpusReleased("c", Role.ACTOR_TRAIN), "c_actor_train: it still waits"),
        (
            ev.GpusRequested("c", Role.ACTOR_TRAIN, Priority.ACTOR_TRAINING),
            "c_actor_train: it is already waiting",
        ),
    ],
)
def test_a_wrong_request_is_named_and_changes_nothing(backend, event, problem):
    backend.train("a", 50)
    backend.train("c", 50)
    before = content(backend.view)
    step = backend.fleet.handle(backend.now_s, event)
    assert problem in step.refused
    assert (step.commands, content(backend.view)) == ((), before)


@pytest.mark.parametrize(
    "plan", [FleetPlan(wake=(Move("a", 0),)), FleetPlan(grant=(Grant("a_actor_train"),))]
)
def test_a_plan_for_one_that_has_gone_is_refused(backend, plan):
    """A14, A15: its request has gone with it."""
    backend.switch.is_on = False
    backend.train("a", 50)
    backend.switch.forced = plan
    with pytest.raises(PlanRefused, match="F2"):
        backend.send(ev.PipelineClosed("a"))
    assert (backend.view.free, backend.view.gangs) == (0b11, {})


def test_a_rank_is_woken_by_the_answer_of_the_one_that_it_replaces(backend):
    """A17. Progress is heard meanwhile."""
    backend.send(ev.DemandOpened("a", 0, 100))
    backend.run(60)
    backend.steps.clear()
    backend.send(ev.DemandOpened("c", 0, 100), ev.ProgressReported("a", 0, 30, 100))
    assert (backend.of("a").draining, backend.of("a").demand.remaining) == (0b01, 70)
    backend.run(10)
    causes = [step.event for step in backend.steps for one in step.commands if isinstance(one, WakeRank)]
    assert [(type(one), one.pipeline_id, one.rank) for one in causes] == [(ev.RankAsleep, "a", 0)]


def test_who_leaves_while_its_ranks_wake_keeps_nothing(backend):
    """B5: their answers come when it has stopped."""
    backend.send(ev.DemandOpened("a", 0, 100))
    assert backend.of("a").loading == 0b11
    backend.send(ev.PipelineClosed("a"), ev.PipelineStopped("a"))
    backend.run(10)
    assert backend.view.free == 0b11


def test_who_leaves_takes_back_no_promise_to_a_longer_name(backend):
    backend.send(ev.DemandOpened("c", 0, 100))
    backend.run(60)
    backend.train("ab", 50)
    backend.switch.is_on = False
    backend.send(ev.PipelineClosed("a"))
    assert backend.view.gangs["ab_actor_train"].state is GangState.PROMISED


@pytest.mark.parametrize("answer", [ev.RankAsleep, ev.RankAwake])
def test_an_answer_of_a_rank_that_does_not_exist_has_no_effect(backend, answer):
    """As of an earlier pipeline of that name, which had more."""
    before = content(backend.view)
    backend.send(answer("a", 7, 1))
    assert content(backend.view) == before


def test_ranks_that_move_on_a_heartbeat_count_at_once(backend):
    """A decision that is due is taken on whichever event comes first."""
    backend.switch.forced = FleetPlan(wake=(Move("a", 0),), look_again_s=backend.now_s + 1)
    backend.send(ev.DemandOpened("a", 0, 100, 60.0))
    assert backend.fleet.handle(backend.now_s + 1, ev.Heartbeat("c")).commands
    assert backend.fleet.changed_rates["a"].had_gpus == 2


def test_under_the_reference_rule_who_waits_counts_its_target_although_all_is_done():
    """A09."""
    backend = FleetWorld(2, make_allocator("gap_ratio"))
    backend.add(spec("a", (), PAIR))
    backend.send(ev.ProgressReported("a", 0, 100, 100))
    assert backend.of("a").active == 0b11
