"""What a search answers: plans, bounds, runners-up and, where nothing is possible, why."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from libra.core.errors import UserError
from libra.cost.training.layout import TrainLayout, check_layout
from libra.cost.training.layout_search import TrainerLayoutConfig
from libra.cost.training.memory import feasibility
from libra.planner.problem import Constraints
from libra.planner.search import solve
from libra.planner.step_model import StepModel, predict
from libra.planner.train_options import train_options
from tests.support.small_plans import history, problem, replica_cost

SIZES = history(np.geomspace(50, 5_000, 200).astype(int))


def planned(num_nodes=2, **limits):
    return solve(problem(num_nodes, constraints=Constraints(**limits)), SIZES)


def test_the_prediction_is_that_of_the_plan_and_nothing_is_faster():
    found = planned()
    assert found.prediction == predict(problem(2), found.plan, SIZES)
    assert found.lower_bound_s == found.prediction.step_s
    assert found.gap == 0.0
    assert found.idle_gpus == 16 - found.plan.num_gpus


def test_runners_up_are_other_plans_and_say_what_holds_them_up():
    found = planned()
    plans = [other.plan for other in found.runners_up]
    assert 3 <= len(plans) == len({found.plan, *plans}) - 1
    steps = [other.prediction.step_s for other in found.runners_up]
    assert steps == sorted(steps)
    assert steps[0] >= found.prediction.step_s
    sides = {np.sign(plan.train_gpus - found.plan.train_gpus) for plan in plans}
    assert {-1, 1} <= sides
    slow = found.runners_up[-1]
    part = {"training": "train_s", "rollout": "rollout_s", "staleness": "staleness_s"}[slow.prediction.limit]
    assert (
        f"{getattr(slow.prediction, part):.1f} s instead of {getattr(found.prediction, part):.1f}"
        in slow.reason
    )


def test_the_present_plan_is_predicted_beside_the_best():
    present = planned(train_gpus=4).plan
    found = solve(problem(2), SIZES, present)
    assert found.current == predict(problem(2), present, SIZES)


def test_a_forced_list_may_leave_gpus_idle():
    found = planned(3, train_gpus=8, rollout_tp_list=(2, 4, 2))
    assert (found.plan.train_gpus, found.plan.rollout_tp) == (8, (4, 2, 2))
    assert found.idle_gpus == 8


def test_a_pattern_is_repeated_over_all_nodes_that_are_left():
    found = planned(3, train_gpus=8, node_pattern=(4, 2, 1, 1))
    assert found.plan.rollout_tp == (4, 4, 2, 2, 1, 1, 1, 1)


def test_more_nodes_are_never_slower():
    steps = [planned(nodes).prediction.step_s for nodes in range(1, 7)]
    assert steps == sorted(steps, reverse=True)


def test_large_pools_are_solved_by_integer_programming_within_the_gap_that_is_stated():
    # Replicas have to differ although the router looks at no lengths: no simple set meets the bound.
    limits = Constraints(heterogeneous=True)
    found = solve(problem(128, batch_size=1_024, routing="evenly", constraints=limits), SIZES)
    assert 0.0 < found.gap <= 0.002
    assert len(set(found.plan.rollout_tp)) == 2
    assert found.plan.num_gpus <= 1_024


@pytest.mark.parametrize(
    ("limits", "said"),
    [
        ({"min_train_gpus": 16}, "min_train_gpus is 16; 15 would do"),
        ({"min_rollout_gpus": 16}, "min_rollout_gpus is 16; 14 would do"),
        ({"granularity_gpus": 16}, "allocation_granularity_gpus is 16; 15 would do"),
        ({"train_gpus": 16}, "force_train_gpus is 16; 15 would do"),
        (
            {"rollout_tp_list": (8, 8)},
            r"force_rollout_tp_list is \[8, 8\]; beside the smallest trainer 14 GPUs can",
        ),
        ({"rollout_tp": (16,)}, r"allowed_rollout_tp is \[16\]; 8 would do"),
        ({"train_tp": (3,)}, r"allowed_train_tp is \[3\]; 2 would do"),
        (
            {"micro_batch_tokens": (1_000_000,)},
            r"micro_batch_tokens is \[1000000\]; the longest trajectory's 8,192 would",
        ),
    ],
)
def test_the_constraint_in_the_way_is_named_with_what_would_do(limits, said):
    with pytest.raises(UserError, match=f"^no plan for 16 GPUs: global_resource_planner.{said}"):
        planned(**limits)


def test_a_pattern_that_no_node_holds_is_refused():
    with pytest.raises(UserError, match=r"rollout_node_tp_pattern: \[8, 4\] takes 12 GPUs of a node with 8"):
        planned(node_pattern=(8, 4))


def test_too_few_gpus_are_told_how_many_would_do():
    with pytest.raises(
        UserError,
        match=r"^no plan for 8 GPUs: by memory the trainer needs 8 and a replica 1; "
        r"the fewest that would do are 16, in nodes of 8$",
    ):
        solve(problem(1, model="Qwen3-32B"), SIZES)


def test_replicas_that_hold_no_trajectory_are_said_so():
    small = tuple(replica_cost(tp, capacity=1_000 * tp) for tp in (1, 2, 4))
    with pytest.raises(
        UserError, match=r"no replica holds a trajectory of 8,192 tokens .* the largest 4,000"
    ):
        solve(problem(replicas=small), SIZES)


def test_experts_are_spread_as_trains_fastest():
    mixture = problem(2, model="Qwen3-30B-A3B", gpu="H200", batch_size=16)
    model = StepModel(mixture, SIZES)
    found = {option.layout.num_gpus: option for option in train_options(model, 16).undominated}
    tried: dict[int, float] = {}
    degrees = (1, 2, 4, 8, 16)
    for tp, pp, cp, dp, ep in product(
        (1, 2, 4, 8), (1, 2, 3, 4, 6, 8, 12, 16), (1, 2, 4, 8), range(1, 17), degrees
    ):
        if tp * pp * cp * dp > 16 or tp * cp * dp % ep:
            continue
        layout = TrainLayout(tp=tp, pp=pp, cp=cp, dp=dp, ep=ep, micro_batch_tokens=8_192)
        try:
            check_layout(mixture.model, layout)
        except UserError:
            continue
        if feasibility(mixture.gpu, mixture.model, layout, longest_sequence_tokens=8_192).fits:
            tried[layout.num_gpus] = min(tried.get(layout.num_gpus, np.inf), model.train_s(layout))
    assert found
    assert any(option.layout.ep > 1 for option in found.values())
    for num_gpus, option in found.items():
        assert option.train_s == pytest.approx(tried[num_gpus])


def test_sizes_that_the_trainer_is_given_are_kept():
    given = problem(2, trainer=TrainerLayoutConfig(train_tp_size=4, train_pp_size=2))
    found = solve(given, SIZES).plan.train
    assert (found.tp, found.pp) == (4, 2)
    with pytest.raises(UserError, match=r"trainer.train_tp_size: 4 is not in .*allowed_train_tp \[8\]"):
        solve(replace(given, constraints=Constraints(train_tp=(8,))), SIZES)
