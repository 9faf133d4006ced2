"""A transition under way: two replicas of TP 4 become one of TP 8, and a trainer of 4 GPUs grows to 8."""

import pytest

from libra.config.schema import ClusterConfig
from libra.planner.placement import place
from libra.planner.transition import (
    UNDO_ATTEMPTS,
    ActivePlan,
    Outcome,
    TransitionConfig,
    TransitionRun,
    plan_transition,
)
from libra.planner.transition_steps import Drain, Resize, Start, Step, Stop
from tests.support.gpu_backend import plan, round_costs

OLD, NEW = plan(4, 4, 4), plan(8, 8)
PLACED = place(OLD, ClusterConfig(2, 8))


def run_of(strategy="cluster_swap", new=NEW, version=2) -> TransitionRun:
    """A run of it, not begun."""
    transition = plan_transition(PLACED, new, round_costs(), TransitionConfig(strategy))
    return TransitionRun(transition, ActivePlan(1, OLD), version)


def told(steps) -> list[str]:
    """`drain 0`, or `8 train`."""
    names = []
    for step in steps:
        if isinstance(step.change, Resize):
            names.append(f"{step.change.after.layout.num_gpus} train")
        else:
            names.append(f"{type(step.change).__name__.lower()} {step.change.replica.replica_id}")
    return names


def test_the_new_plan_is_active_when_all_of_it_is_there():
    run = run_of()
    first, second = run.start()
    assert told([first, second]) == ["drain 0", "drain 1"]
    (stop,) = run.done(second)
    assert told([stop]) == ["stop 1"]
    assert run.done(stop) == ()
    (stop,) = run.done(first)
    (start,) = run.done(stop)
    assert told([start]) == ["start 2"]
    (resize,) = run.done(start)
    assert told([resize]) == ["8 train"]
    assert (run.active, run.outcome) == (ActivePlan(1, OLD), Outcome.RUNNING)
    assert run.done(resize) == ()
    assert (run.active, run.outcome) == (ActivePlan(2, NEW), Outcome.APPLIED)
    assert run.placement.plan == NEW


def until_the_start(run: TransitionRun) -> Step:
    """The start of the new replica, its old ones gone."""
    for drain in run.start():
        (stop,) = run.done(drain)
        begun = run.done(stop)
    (start,) = begun
    assert told([start]) == ["start 2"]
    return start


def test_when_a_start_fails_the_old_replicas_come_back_with_their_ids_and_gpus():
    run = run_of()
    back = run.failed(until_the_start(run))
    assert told(back) == ["start 0", "start 1"]
    assert not run.finished
    for step in back:
        assert run.done(step) == ()
    assert (run.active, run.outcome, run.placement) == (ActivePlan(1, OLD), Outcome.RESTORED, PLACED)


def test_what_is_under_way_ends_before_it_is_taken_back():
    """A drained replica takes no turns any more, so it stops and starts again."""
    run = run_of()
    first, second = run.start()
    assert run.failed(first) == ()
    (stop,) = run.done(second)
    assert told([stop]) == ["stop 1"]
    (start,) = run.done(stop)
    assert told([start]) == ["start 1"]
    assert run.done(start) == ()
    assert run.outcome is Outcome.RESTORED


def test_a_step_back_is_tried_again_and_then_what_is_missing_is_known():
    run = run_of()
    first, second = run.failed(until_the_start(run))
    assert run.done(second) == ()
    for _ in range(UNDO_ATTEMPTS - 1):
        (first,) = run.failed(first)
        assert told([first]) == ["start 0"]
    assert run.failed(first) == ()
    assert (run.outcome, run.active) == (Outcome.BROKEN, ActivePlan(1, OLD))
    assert [replica.replica_id for replica in run.placement.replicas] == [1]


def test_a_replica_that_dies_while_it_drains_is_gone():
    run = run_of()
    first, second = run.start()
    run.replica_lost(first.change.replica.replica_id)
    assert run.failed(first) == ()
    (stop,) = run.done(second)
    (start,) = run.done(stop)
    assert told([start]) == ["start 2"]


def test_a_new_replica_that_dies_before_the_end_is_named():
    run = run_of()
    start = until_the_start(run)
    (resize,) = run.done(start)
    run.replica_lost(2)
    run.done(resize)
    assert (run.outcome, run.lost) == (Outcome.APPLIED, {2})


def test_late_messages_are_not_heard():
    old, run = run_of(version=2), run_of(version=3)
    (of_old, _), (step, _) = old.start(), run.start()
    assert run.done(of_old) == run.failed(of_old) == ()
    assert told(run.done(step)) == ["stop 0"]
    assert run.done(step) == run.failed(step) == ()
    assert run.outcome is Outcome.RUNNING


def test_a_plan_can_be_given_up_until_it_is_applied():
    run = run_of("diff", plan(4, 4, 4, 2))
    (start,) = run.start()
    assert run.abandon() == ()
    (stop,) = run.done(start)
    assert told([stop]) == ["stop 2"]
    run.done(stop)
    assert run.outcome is Outcome.RESTORED
    done = run_of("diff", OLD)
    assert done.start() == done.abandon() == ()
    assert done.active == ActivePlan(2, OLD)
    never = run_of()
    assert never.abandon() == never.start() == ()
    assert never.outcome is Outcome.RESTORED


def test_versions_only_rise():
    with pytest.raises(ValueError, match="version 1 of a plan must be above 1"):
        run_of(version=1)


def test_steps_are_those_four():
    """Each is one action of a driver."""
    steps = run_of().transition.steps
    assert {type(step.change) for step in steps} == {Drain, Stop, Start, Resize}
