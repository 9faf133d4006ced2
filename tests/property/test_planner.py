"""The planner's search finds what trying every plan finds."""

import re
from dataclasses import replace

import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from libra.core.errors import UserError
from libra.planner import replica_sets
from libra.planner.infeasible import _CONSTRAINT_HINTS
from libra.planner.search import CLOSE_ENOUGH, solve
from libra.planner.step_model import StepModel
from tests.support.examples import examples
from tests.support.small_plans import every_plan, histories, problems

THOROUGH = settings(max_examples=examples(100), deadline=None, suppress_health_check=[HealthCheck.too_slow])


@THOROUGH
@given(problems(), histories())
def test_as_fast_as_brute_force(problem, sizes):
    model = StepModel(problem, sizes)
    plans = {plan: model.predict(plan).step_s for plan in every_plan(problem)}
    if not plans:
        with pytest.raises(UserError, match="no plan for"):
            solve(problem, sizes)
        return
    solution = solve(problem, sizes)
    assert solution.prediction.step_s == pytest.approx(min(plans.values()), rel=1e-8)
    assert plans[solution.plan] == pytest.approx(solution.prediction.step_s, rel=1e-12)
    assert solution.gap == 0.0


@THOROUGH
@given(problems(), histories())
def test_integer_programming_finds_the_same_within_its_gap(problem, sizes):
    try:
        exact_s = solve(problem, sizes).prediction.step_s
    except UserError:
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replica_sets, "MAX_SETS", 0)
        solution = solve(problem, sizes)
    assert exact_s * (1 - 1e-9) <= solution.prediction.step_s <= exact_s * (1 + 2 * CLOSE_ENOUGH)
    assert solution.lower_bound_s <= exact_s * (1 + 1e-6)


@THOROUGH
@given(problems(), histories(), st.sampled_from([0, 8, 16]))
def test_what_would_do_instead_does(problem, sizes, whole_node_gpus):
    """Ask again with the advice, as a person would."""
    problem = replace(problem, whole_node_gpus=max(whole_node_gpus, problem.gpus_per_node))
    try:
        solve(problem, sizes)
    except UserError as refused:
        followed = _followed(problem, str(refused))
        assume(followed is not None)  # some say only what is wrong
        solve(followed, sizes)


def _followed(problem, told):
    if cluster := re.search(r"the fewest that would do are (\d+), in nodes of (\d+)$", told):
        num_gpus, per_node = map(int, cluster.groups())
        return replace(problem, num_nodes=num_gpus // per_node, gpus_per_node=per_node)
    if setting := re.search(
        r"global_resource_planner\.(\w+) is .*?; .*?([\d,]+(?: and \d+)*|false) would do$", told
    ):
        name = next(name for name, (known, _) in _CONSTRAINT_HINTS.items() if known == setting[1])
        values = tuple(int(value) for value in re.findall(r"\d+", setting[2].replace(",", "")))
        is_list = isinstance(getattr(problem.constraints, name), tuple)
        changed = {name: values if is_list else values[0] if values else False}
        return replace(problem, constraints=replace(problem.constraints, **changed))
    return None
