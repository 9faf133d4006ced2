"""Measured train steps correct the planner's model. The measurements here are the model's own times, scaled."""

from dataclasses import replace

import pytest

from libra.core import events as ev
from libra.core.actions import SolvePlan
from libra.cost.training.layout import TrainLayout
from libra.planner.answer import answer
from libra.planner.evaluation import Evaluation
from libra.planner.problem import Plan
from libra.planner.step_model import broadcast_s, predict
from libra.policies.replanning.step_times import StepTimes
from tests.support.small_plans import history, problem
from tests.unit.libra.policies.board import Board

SIZES = history(output=(400, 500, 600), prompt=2_000, waits_s=0.1)
PLAN = Plan(TrainLayout(dp=2), (1, 1))


class Steps:
    def __init__(self, staleness):
        self.problem = problem(num_nodes=2, max_head_offpolicyness=staleness)
        self.predicted = predict(self.problem, PLAN, SIZES)
        self.view = Board(PLAN.rollout_tp, node_gpus=(0, 2)).state
        self.view.trainer.layout = PLAN.train.numbers
        self.times, self.now_s = StepTimes(self.problem, PLAN.train), 0.0

    def play(self, count, train_s, wait_s, streamed=0.0):
        size = self.problem.batch_size
        for _ in range(count):
            started_s = self.now_s + wait_s + streamed * train_s
            self.times.on_event(
                ev.GradientsAccumulated(0, started_s - streamed * train_s, started_s), self.view
            )
            self.now_s += wait_s + train_s
            tokens = round(size * SIZES.context_tokens.mean())
            self.times.on_event(ev.TrainStepFinished(0, 1, size, tokens, started_s, self.now_s), self.view)
        return self.times.corrected(SIZES)


@pytest.mark.parametrize("staleness", [0, 2])
@pytest.mark.parametrize("streamed", [0.0, 0.8])
def test_the_corrected_model_predicts_the_measured_step(staleness, streamed):
    found = predict(Steps(staleness).play(6, 0.6, 2.9, streamed), PLAN, SIZES)
    assert (found.train_s, found.step_s) == pytest.approx((0.6, 3.5), rel=0.01)


def test_a_model_that_is_nearly_right_is_left_alone():
    steps = Steps(0)
    train_s, step_s = steps.predicted.train_s, steps.predicted.step_s
    assert steps.play(6, 1.1 * train_s, 0.9 * (step_s - train_s)) == steps.problem


def test_steps_that_skip_more_or_fewer_groups_give_their_mean():
    """The last five are short by chance, and their median is a quarter too low."""
    steps, shares = Steps(2), [0.6, 0.9, 0.3, 0.75, 0.45, 0.6] * 4 + [0.75, 0.45, 0.9, 0.3, 0.45]
    for share in shares:
        found = steps.play(1, share * steps.predicted.train_s, 0.0)
    assert found.train_scale == pytest.approx(0.6, rel=0.06)
    assert 0.03 < steps.times.train_error < 0.15


def test_a_broadcast_is_calibrated_apart_from_training():
    steps = Steps(2)
    sync = replace(steps.problem.sync, config=replace(steps.problem.sync.config, mode="direct"))
    given = replace(steps.problem, sync=sync)
    steps.times, blocked_s = StepTimes(given, PLAN.train), broadcast_s(given, PLAN.train)
    train_s = 0.5 * (predict(given, PLAN, SIZES).train_s - blocked_s)
    for _ in range(6):
        steps.times.on_event(ev.WeightsLoaded(0, 0, 1, 0.0, 3 * blocked_s), steps.view)
        found = steps.play(1, train_s, 3 * blocked_s)
    assert (found.train_scale, found.broadcast_scale) == pytest.approx((0.5, 3.0), rel=0.01)
    assert predict(found, PLAN, SIZES).train_s == pytest.approx(train_s + 3 * blocked_s, rel=0.01)


def test_a_slow_first_step_and_a_checkpoint_do_not_count():
    steps = Steps(2)
    train_s = steps.predicted.train_s
    assert steps.play(1, 20 * train_s, 0.0).train_scale == 1.0
    steps.play(2, 2 * train_s, 0.0)
    assert steps.play(1, 9 * train_s, 0.0).train_scale == 2.0


def test_slow_rollout_is_remembered_while_the_trainer_hides_it():
    """Or a loan that starved rollout would be made again as soon as it had returned."""
    steps = Steps(2)
    step_s = steps.predicted.step_s
    learnt = steps.play(6, step_s, 4 * step_s).rollout_scale
    assert learnt > 3
    assert steps.play(20, 50 * step_s, 0.0).rollout_scale == learnt


@pytest.mark.parametrize("simulates", [False, True])
def test_a_search_gives_gpus_to_the_side_that_was_measured_slower(simulates):
    columns = (SIZES.prompt_tokens, SIZES.context_tokens, SIZES.output_tokens, SIZES.num_turns, SIZES.waits_s)
    asked = SolvePlan(
        *(tuple(each.tolist()) for each in columns), PLAN.train.numbers, PLAN.rollout_tp, "interval"
    )
    given = problem(num_nodes=2, max_head_offpolicyness=2)

    def uncorrected(plans, sizes, num_steps, train_scale=1.0):
        return [predict(replace(given, train_scale=train_scale), plan, sizes).step_s for plan in plans]

    evaluation = Evaluation(uncorrected, 10**5, 0.05) if simulates else None
    slow_trainer, slow_rollout = (
        answer(given, replace(asked, **{name: 30.0}), evaluation) for name in ("train_scale", "rollout_scale")
    )
    assert sum(slow_trainer.rollout_tp) < sum(slow_rollout.rollout_tp)
    assert slow_trainer.current_step_s >= 0.999 * 30 * predict(given, PLAN, SIZES).train_s
