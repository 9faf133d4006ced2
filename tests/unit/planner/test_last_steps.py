"""The time until a run ends, in numbers that can be worked out by hand."""

import pytest

from libra.cost.train_layout import TrainLayout
from libra.planner.last_steps import LastSteps
from libra.planner.plan import Plan
from libra.planner.step_model import StepModel
from tests.support.small_plans import history, problem, replica_cost

SIZES = history([10_000] * 4, payload=0, waits_s=7.0)
COST = replica_cost(1, base_s=0.02, each_s=1e-3, context_s=0.0, prefill_s=0.0)
MODEL = StepModel(problem(replicas=(COST,)), SIZES)
PLAN = Plan(TrainLayout(dp=4), (1, 1))
TRAIN_S = MODEL.train_s(PLAN.train)


def remaining_s(*batches: list[int]) -> float:
    return LastSteps(MODEL, SIZES, batches).remaining_s(PLAN, next_train_s=3.0)


def test_complete_batches_take_their_train_steps():
    assert remaining_s([], [], []) == pytest.approx(3.0 + 2 * TRAIN_S)


def test_a_step_waits_for_its_batch_and_those_after_it_too():
    # 5,000 steps of 20 ms, 1 ms for each of 10 x 5,000 tokens a replica, and the waits; weight loads come on top.
    assert remaining_s([], [5_000] * 20, []) - 2 * TRAIN_S == pytest.approx(100.0 + 50.0 + 7.0, rel=0.03)


def test_one_that_is_longer_than_all_before_is_about_to_end():
    assert remaining_s([50_000]) == pytest.approx(7.0 + 3.0, abs=0.1)
