"""The measured cost of changes: what the planner makes of it, and what is shown of loans."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from executor.sharing.swap.history import PlanHistory
from executor.storage.plan_file import PlanFile, StoredPlan
from libra.core import actions as act
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.ids import FailureKind
from libra.core.ports import Solution
from libra.cost.hardware import find_gpu, find_model
from libra.cost.sync import SyncCost, SyncCostConfig
from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import TransitionCost
from libra.policies.replanning.plan_change import Measurements
from sim.validation.replay import replay
from tests.support.swapping import Swaps, events_of

ESTIMATES = TransitionCost(SyncCost(find_gpu("H200"), find_model("Qwen3-4B"), SyncCostConfig(), 8))
LAYOUT = TrainLayout(dp=2, implementation="libra")


def measure(measured, action, event, took_s, *, in_transition=True):
    assert list(measured.timed(100.0, [action])) == [action]
    view = SimpleNamespace(closed=action, replicas={1: SimpleNamespace(tp=2)})
    measured.on_event(100.0 + took_s, event, view, in_transition=in_transition)


def resize(measured, pause_s, lent=()):
    measure(
        measured, act.ResizeTrainer((), (), "", lent), ev.TrainerResized(0, (), (), 7.0, 7.0 + pause_s), 99.0
    )


def start(measured, took_s, **options):
    measure(
        measured, act.StartReplica(1, 2, 0, ""), ev.ReplicaReady(0, 1, 2, 0, 0, 1, 1, 1), took_s, **options
    )


def test_measured_times_replace_the_estimates_and_loans_are_kept_apart():
    measured = Measurements(ESTIMATES)
    assert measured.of_plans.resize_by_plan(LAYOUT, LAYOUT) == ESTIMATES.resize(LAYOUT, replace(LAYOUT, tp=2))
    start(measured, 80.0)
    measure(measured, act.StartReplica(1, 2, 0, ""), ev.ActionFailed(0, FailureKind.ENGINE_ERROR, ""), 1.0)
    measure(measured, act.StopReplica(1, ""), ev.ReplicaStopped(0, 1), 4.0)
    resize(measured, 50.0)
    resize(measured, 0.5, lent=(1,))
    resize(measured, 0.25)
    start(measured, 2.0, in_transition=False)
    plans, loans = measured.of_plans, measured.of_loans
    assert (plans.start_s(2, warm=True), plans.sleep_s(4, 2)) == (80.0, 4.0)
    assert plans.start_s(1, warm=True) == pytest.approx(
        80.0 * ESTIMATES.start_s(1, warm=True) / ESTIMATES.start_s(2, warm=True)
    )
    assert plans.resize_by_plan(LAYOUT, LAYOUT).stall_s == 50.0
    assert (loans.join(LAYOUT).stall_s, loans.config.leave_s, loans.start_s(2, warm=True)) == (0.5, 0.25, 2.0)


def test_the_second_decision_of_a_run_goes_by_the_restart_that_it_has_measured(tmp_path, monkeypatch):
    """Each search finds another trainer, which gains nothing. Only the first one is worth an estimated restart."""
    gains_s = [1e6]

    def solve(problem, asked, evaluation):
        layout = (*asked.train_layout[:3], 3 - asked.train_layout[3], *asked.train_layout[4:])
        return Solution(
            layout, asked.rollout_tp, 1.0, 1.0, 1.0, 1.0 + (gains_s.pop() if gains_s else 0.0), 1.0
        )

    monkeypatch.setattr("libra.job.planning.answer", solve)
    swaps = Swaps(tmp_path, monkeypatch)
    sets = ("global_resource_planner.min_gain_ratio=0",)
    run = swaps.run(*sets, until=lambda _: "declined" in swaps.kinds(), start_s=0.8)
    applied, declined, *_ = swaps.stored().entries
    (resized,) = events_of(run.outcome.attempt, ev.TrainerResized)
    assert applied.kind == "applied"
    # The way back stalls the run as long again.
    assert declined.why.endswith(f"costs {2 * (resized.finished_s - resized.started_s):.1f} s (predicted)")
    assert replay(run.outcome.attempt).difference == ""


def test_loans_are_listed_with_their_cost_and_are_no_part_of_the_plan_in_force(tmp_path):
    view, plan = (
        SimpleNamespace(trainer=SimpleNamespace(version=3), closed=None),
        StoredPlan(LAYOUT.numbers, (1, 1)),
    )
    history = PlanHistory(tmp_path, view, plan, LAYOUT.numbers, lambda line: None)
    for lent, gpus in (((1,), (3,)), ((), (2,))):
        action, view.closed = act.ResizeTrainer((), gpus, "loan 1: it pays", lent), None
        history.on_step(Step(0, 10.0, ev.TimerFired(0, ""), 5, [action]))
        view.closed = action
        history.on_step(Step(1, 14.0, ev.TrainerResized(5, (), gpus, 13.5, 14.0), 6, []))
        assert PlanFile.read(tmp_path).in_force == plan
    assert [str(entry) for entry in PlanFile.read(tmp_path).entries] == [
        "step 3: replicas 1 lent, 3 GPUs train (loan 1: it pays); took 4.0 s, the trainer paused 0.5 s",
        "step 3: replicas 1 returned, 2 GPUs train (loan 1: it pays); took 4.0 s, the trainer paused 0.5 s",
    ]
