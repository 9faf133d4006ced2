"""Which plan is taken when the best ones are simulated, and how many that are."""

from dataclasses import replace
from math import inf, nan

import pytest

from libra.core.actions import SolvePlan
from libra.core.errors import UserError
from libra.planner.answer import answer
from libra.planner.evaluation import NUM_STEPS, Evaluation
from libra.planner.search import solve
from tests.support.small_plans import history, problem

SIZES = history([100, 400, 5_000])
PROBLEM = problem(2)
A_PLAN = (NUM_STEPS + 1) * PROBLEM.batch_size * 2
"""Turns that simulating one plan may take: each trajectory has two, and one batch may be ahead."""

CURRENT = ((4, 1, 1, 2, 1, 1, 8_192), (4, 2, 2))


class Played:
    """An evaluator that says what it is told to, by place in the list, and keeps what it was asked."""

    def __init__(self, *step_s):
        self.step_s = step_s
        self.asked = []

    def __call__(self, plans, sizes, num_steps):
        assert num_steps == NUM_STEPS
        assert sizes.output_tokens.tolist() == SIZES.output_tokens.tolist()
        self.asked += [(plan.train.numbers, plan.rollout_tp) for plan in plans]
        return self.step_s[: len(plans)]


def found(played, max_turns=4 * A_PLAN, min_gain_ratio=0.05):
    columns = ("prompt_tokens", "context_tokens", "output_tokens", "num_turns", "waits_s")
    asked = SolvePlan(*(tuple(getattr(SIZES, name).tolist()) for name in columns), *CURRENT, "test")
    return answer(PROBLEM, asked, Evaluation(played, max_turns, min_gain_ratio))


def taken(solution):
    return solution.train_layout, solution.rollout_tp


def test_the_best_plans_are_simulated_and_the_current_one_with_them():
    played = Played(10.0, 10.0, 10.0, 10.0)
    found(played)
    best = solve(PROBLEM, SIZES, num_best=3).best
    assert played.asked == [*((plan.train.numbers, plan.rollout_tp) for plan in best), CURRENT]


def test_the_fastest_in_simulation_is_taken_and_the_answer_says_what_that_gained():
    played = Played(10.0, 9.8, 8.0, 12.0)
    solution = found(played)
    assert taken(solution) == played.asked[2]
    assert (solution.step_s, solution.current_step_s, solution.modelled_plan_s) == (8.0, 12.0, 10.0)
    assert (solution.modelled_layout, solution.modelled_rollout_tp) == played.asked[0]


def test_the_models_choice_stands_where_nothing_is_faster_by_the_least_gain():
    played = Played(10.0, 9.8, 9.6, 12.0)
    solution = found(played)
    assert taken(solution) == played.asked[0]
    assert solution.step_s == solution.modelled_plan_s == 10.0
    assert taken(found(Played(10.0, 9.8, 9.6, 12.0), min_gain_ratio=0.0)) == played.asked[2]


def test_the_current_plan_stays_where_it_simulates_fastest():
    solution = found(Played(10.0, 10.0, 10.0, 8.0))
    assert taken(solution) == CURRENT
    assert solution.step_s == solution.current_step_s == 8.0


@pytest.mark.parametrize(
    ("max_turns", "num_plans"), [(0, 0), (2 * A_PLAN - 1, 0), (2 * A_PLAN, 2), (3 * A_PLAN, 3)]
)
def test_the_budget_says_how_many_are_simulated(max_turns, num_plans):
    played = Played(*[10.0] * 9)
    solution = found(played, max_turns)
    assert len(played.asked) == num_plans
    by_model = solve(PROBLEM, SIZES)
    assert taken(solution) == (by_model.plan.train.numbers, by_model.plan.rollout_tp)
    if not num_plans:
        assert solution.step_s == by_model.prediction.step_s
        assert (solution.modelled_layout, repr(solution.modelled_plan_s)) == ((), repr(nan))


def test_a_plan_that_comes_to_no_end_is_not_taken_and_if_all_do_that_is_said():
    played = Played(inf, 10.0, inf, inf)
    assert taken(found(played)) == played.asked[1]
    with pytest.raises(UserError, match=f"no plan of 4 gets {NUM_STEPS} train steps done in simulation"):
        found(Played(inf, inf, inf, inf))


def checked(evaluation, sizes=SIZES):
    columns = ("prompt_tokens", "context_tokens", "output_tokens", "num_turns", "waits_s")
    asked = SolvePlan(
        *(tuple(getattr(sizes, name).tolist()) for name in columns), *CURRENT, "test", 8, (4, 4)
    )
    return answer(PROBLEM, replace(asked, checked_layout=CURRENT[0]), evaluation)


def test_a_check_simulates_one_plan_and_the_current_one_without_a_budget_for_searches():
    played = Played(12.0, 10.0)
    solution = checked(Evaluation(played, 0, 0.05))
    assert played.asked == [taken(solution), CURRENT] == [(CURRENT[0], (4, 4)), CURRENT]
    assert (solution.step_s, solution.current_step_s) == (12.0, 10.0)


def test_a_check_that_cannot_be_made_says_why():
    with pytest.raises(UserError, match="no simulator"):
        checked(None)
    with pytest.raises(UserError, match="does not get 24 train steps done"):
        checked(Evaluation(Played(10.0, inf), 0, 0.05))
    with pytest.raises(UserError, match=r"evaluate_turns: checking the plan takes [\d,]+ simulated turns"):
        checked(Evaluation(Played(), 0, 0.05), replace(SIZES, num_turns=10**5 * SIZES.num_turns))


def test_the_best_plans_differ_in_more_than_what_makes_no_difference():
    solution = solve(PROBLEM, SIZES, num_best=8)
    steps = [(plan.train, round(solve(PROBLEM, SIZES, plan).current.step_s, 4)) for plan in solution.best]
    assert solution.best[0] == solution.plan
    assert len(set(steps)) == len(steps) == 8
    assert [step_s for _, step_s in steps] == sorted(step_s for _, step_s in steps)
