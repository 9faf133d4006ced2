"""The search answers what policies ask."""

import pickle
from functools import partial

import pytest

from libra.core.actions import SolvePlan
from libra.core.errors import UserError
from libra.core.ids import ActionId
from libra.planner.answer import answer
from libra.planner.search import solve
from tests.support.small_plans import history, problem

SIZES = history([100, 400, 5_000])


def asked(**changes):
    fields = {
        "recent_prompt_tokens": tuple(SIZES.prompt_tokens.tolist()),
        "recent_context_tokens": tuple(SIZES.context_tokens.tolist()),
        "recent_output_tokens": tuple(SIZES.output_tokens.tolist()),
        "recent_num_turns": tuple(SIZES.num_turns.tolist()),
        "recent_waits_s": tuple(SIZES.waits_s.tolist()),
        "train_layout": (4, 1, 1, 2, 1, 1, 8_192),
        "rollout_tp": (2, 4, 2),
        "reason": "test",
    }
    return SolvePlan(**fields | changes)


def test_it_is_the_search_and_other_processes_can_have_it():
    found = solve(problem(2), SIZES)
    solver = pickle.loads(pickle.dumps(partial(answer, problem(2))))
    event = solver(asked()).event(ActionId(7), 0.5)
    assert event.train_layout == found.plan.train.numbers
    assert event.rollout_tp == found.plan.rollout_tp
    assert event.step_s == event.lower_bound_s == found.prediction.step_s <= event.current_step_s
    assert event.step_s == max(event.train_s, event.rollout_s)


def test_a_history_that_is_none_is_refused():
    with pytest.raises(UserError, match="output_tokens must be at least 1, and entry 0 has 0"):
        answer(problem(2), asked(recent_output_tokens=(0, 400, 5_000)))
