"""A plan whose gain is in doubt is simulated first, and the run keeps its layout unless that answer settles it."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind
from tests.support.lending import CHANGES, TRAINER, LendingWorld, layout, planning

OTHER = (4, 2, 1, 1)


def searching(**settings) -> LendingWorld:
    """A run of 100 steps that waits for its first plan. A change costs 10 s."""
    usual = {"enabled": True, "elastic_hybrid_planning_enabled": False, "reconfiguration_cost_s": 10.0}
    backend = LendingWorld.begin(planning(**usual | {"runtime_online_replanning": False} | settings))
    while not backend.of(act.SolvePlan):
        backend.train()
    return backend


def answer(backend: LendingWorld, step_s: float):
    """Propose other replicas, where the present ones take 100 s a step."""
    times = (step_s, 50.0, 50.0, 100.0, 0.0, 0.1)
    return backend.send(ev.PlanReady(backend.one(act.SolvePlan), layout(sum(TRAINER)), OTHER, *times))


def changes(backend: LendingWorld) -> bool:
    return any(backend.of(kind) for kind in CHANGES)


def test_a_gain_beyond_the_models_error_needs_no_simulation():
    backend = searching()
    answer(backend, 70.0)
    assert changes(backend)
    assert not backend.of(act.SolvePlan)


def test_a_gain_within_the_models_error_is_applied_once_a_simulation_confirms_it():
    backend = searching()
    declined, check = answer(backend, 95.0)
    assert "simulated first" in declined.reason
    assert (check.checked_layout, check.wanted_rollout_tp) == (layout(sum(TRAINER)), OTHER)
    backend.train(2)  # The run does not wait.
    assert not changes(backend)
    answer(backend, 95.0)
    assert changes(backend)


@pytest.mark.parametrize(("step_s", "reason"), [(104.0, "the least gain"), (97.95, "less its error")])
def test_a_simulation_that_shows_too_little_keeps_the_layout(step_s, reason):
    backend = searching()
    answer(backend, 95.0)
    (declined,) = answer(backend, step_s)
    assert reason in declined.reason
    assert not changes(backend)


def test_a_late_simulation_keeps_the_layout():
    backend = searching()
    answer(backend, 95.0)
    backend.train(10)
    (declined,) = answer(backend, 50.0)
    assert "came after the steps that it predicts" in declined.reason
    assert not changes(backend)


def test_a_failed_simulation_keeps_the_layout_and_planning_goes_on():
    backend = searching()
    answer(backend, 95.0)
    backend.fail(act.SolvePlan, FailureKind.TIMEOUT)
    backend.train(10)
    assert not changes(backend)
    ((_, asked),) = backend.of(act.SolvePlan)
    assert not asked.checked_layout


def test_a_forced_plan_is_applied_without_a_simulation():
    backend = searching(force_runtime_reconfigure=True)
    answer(backend, 120.0)
    assert changes(backend)
    assert not backend.of(act.SolvePlan)
