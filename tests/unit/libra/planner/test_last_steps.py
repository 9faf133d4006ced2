"""The time until a run ends, in numbers that can be worked out by hand."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import JoinTime
from libra.planner.last_steps import LastSteps
from libra.planner.problem import Plan
from libra.planner.step_model import StepModel
from tests.support.small_plans import history, problem, replica_cost

SIZES = history([10_000] * 4, payload=0, waits_s=0.0)
COST = replica_cost(1, base_s=0.02, each_s=1e-3, context_s=0.0, prefill_s=0.0)
MODEL = StepModel(problem(replicas=(COST,)), SIZES)
PLANS = [Plan(TrainLayout(dp=1 + lent), (1,) * (4 - lent)) for lent in range(4)]
TRAIN_S = [MODEL.train_s(plan.train) for plan in PLANS]
JOIN = JoinTime(boot_s=0.0, stall_s=0.1)


def remaining_s(*batches: list[int], plans=PLANS, join=JOIN):
    return LastSteps(MODEL, SIZES, batches).remaining_s(plans, join)


def test_a_loan_trains_from_the_next_step_but_one():
    found = remaining_s([], [], [])
    assert found[3] == found.min() == pytest.approx(TRAIN_S[0] + 0.1 + 2 * TRAIN_S[3])
    assert found[0] == pytest.approx(2 * TRAIN_S[0] + 0.1 + TRAIN_S[3])  # the same, a step later


def test_nothing_is_lent_for_the_last_step_or_where_joining_takes_longer_than_the_run():
    assert remaining_s([]).argmin() == 0
    assert remaining_s([], [], [], join=JoinTime(3 * TRAIN_S[0], 0.0)).argmin() == 0


def test_a_step_waits_for_its_batch_and_those_after_it_too():
    # 5,000 steps of 20 ms, 1 ms for each of 10 x 5,000 tokens a replica; weight loads come on top.
    (found,) = remaining_s([], [5_000] * 20, [], plans=PLANS[2:3])
    assert found - 2 * TRAIN_S[2] == pytest.approx(100.0 + 50.0, rel=0.03)


def test_replicas_that_are_still_needed_are_lent_later():
    """Lending at once beats never lending, and loses to waiting until rollout is over."""
    batches = [[0] * 100, *[[]] * 60]
    (never_s,), found = remaining_s(*batches, plans=PLANS[:1]), remaining_s(*batches)
    assert found[0] < found[3] < never_s


def test_one_that_is_longer_than_all_before_is_about_to_end():
    assert remaining_s([50_000])[0] == pytest.approx(TRAIN_S[0], abs=0.1)


@given(st.lists(st.lists(st.integers(0, 12_000), max_size=30), min_size=1, max_size=5))
def test_the_choice_to_lend_later_never_hurts_and_no_run_outpaces_its_largest_trainer(batches):
    (never_s,), found = remaining_s(*batches, plans=PLANS[:1]), remaining_s(*batches)
    assert found[0] <= never_s + 1e-6
    assert found.min() >= TRAIN_S[0] + (len(batches) - 1) * TRAIN_S[3] - 1e-6
