"""`TrainerPort.resize` and `PlannerPort`: what a world does for a run that changes its plan."""

import pytest

from libra.core import events as ev
from libra.core.ids import FailureKind
from tests.contract import script
from tests.contract.harness import assert_failed


@pytest.fixture
def resizing(backend):
    if not backend.resizes_the_trainer:
        pytest.skip("this world refuses it")
    return backend


def test_a_trainer_that_keeps_its_layout_says_so_and_trains_on(backend):
    if backend.resizes_the_trainer:
        pytest.skip("this world resizes it")
    refused = backend.end_of(backend.resize(script.LARGER_LAYOUT, 0, 4))
    assert_failed(refused, FailureKind.REFUSED)
    assert "keep the layout" in refused.message
    assert type(backend.end_of(backend.train(0))) is ev.TrainStepFinished


def test_a_larger_trainer_takes_less_time(resizing):
    slow = resizing.end_of(resizing.train(0))
    resized = resizing.end_of(resizing.resize(script.LARGER_LAYOUT, 0, 4))
    assert type(resized) is ev.TrainerResized
    assert (resized.train_layout, resized.node_gpus) == (script.LARGER_LAYOUT, (0, 4))
    assert slow.finished_s < resized.started_s < resized.finished_s <= resizing.now_s()
    fast = resizing.end_of(resizing.train(1))
    assert fast.finished_s - fast.started_s == pytest.approx((slow.finished_s - slow.started_s) / 2)


def test_the_trainer_trains_on_until_what_is_new_to_it_is_ready(resizing):
    resize_id = resizing.resize(script.LARGER_LAYOUT, 0, 4)
    step = resizing.end_of(resizing.train(0))
    resized = resizing.end_of(resize_id)
    assert step.started_s < step.finished_s <= resized.started_s


def test_a_change_waits_for_the_step_under_way_and_the_next_step_for_the_change(resizing):
    resize_id = resizing.resize(script.LARGER_LAYOUT, 0, 4)
    resizing.wait(5.0)
    first = resizing.train(0)
    resizing.wait(3.0)  # what is new is ready by now
    assert resizing.closing(first) == resizing.closing(resize_id) == []
    second = resizing.train(1)
    first, resized, second = (resizing.end_of(action_id) for action_id in (first, resize_id, second))
    assert first.finished_s == resized.started_s
    assert second.started_s == resized.finished_s
    assert second.finished_s - second.started_s < first.finished_s - first.started_s


def test_a_publication_asked_for_at_the_end_of_the_step_goes_first(resizing):
    resize_id = resizing.resize(script.LARGER_LAYOUT, 0, 4)
    resizing.wait(5.0)
    resizing.train(0)
    asked = []

    def publish(event) -> None:
        if type(event) is ev.TrainStepFinished:
            asked.append(resizing.publish(1))

    resizing.react = publish
    resized = resizing.end_of(resize_id)
    assert resizing.closing(asked[0])[0].finished_s == resized.started_s


def test_a_publication_asked_for_during_the_change_comes_after_it(resizing):
    resizing.end_of(resizing.train(0))
    resize_id = resizing.resize(script.LARGER_LAYOUT, 0, 4)
    resizing.wait(6.5)
    publish_id = resizing.publish(1)
    assert resizing.end_of(publish_id).started_s == resizing.closing(resize_id)[0].finished_s


def test_a_plan_is_found_while_turns_go_on(backend):
    backend.begin(0)
    submit_id = backend.submit(0)
    asked_s = backend.now_s()
    solve_id = backend.plan_for(4_100, 2_000)
    assert backend.closing(solve_id) == []
    ready = backend.end_of(solve_id)
    assert type(ready) is ev.PlanReady
    assert (ready.train_layout, ready.rollout_tp) == (script.LARGER_LAYOUT, (4,))
    assert (ready.step_s, ready.current_step_s, ready.lower_bound_s) == (60.0, 90.0, 55.0)
    assert 0 < ready.solve_s == pytest.approx(backend.now_s() - asked_s)
    assert backend.closing(submit_id) == []
    assert type(backend.end_of(submit_id)) is ev.TurnFinished


def test_where_there_is_no_plan_the_solver_says_why(backend):
    refused = backend.end_of(backend.plan_for())
    assert_failed(refused, FailureKind.REFUSED)
    assert refused.message == "no trajectory to plan for"
