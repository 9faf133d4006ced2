"""How many replicas to borrow: the published rule case by case, ours by what it promises; and settings."""

import math
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.core.errors import UserError
from libra.cost.training.layout import TrainLayout
from libra.planner.elastic.config import ElasticHybridConfig
from libra.planner.elastic.pool import (
    PoolSituation,
    borrow_signal,
    lending_units,
    paying_signal,
    published_signal,
)
from libra.planner.placement import PlacedReplica


def situation(num_lent=1, capacity=4, train_s=100.0, rollout_s=100.0, **more) -> PoolSituation:
    return PoolSituation(7, num_lent, capacity, train_s, rollout_s, **more)


@pytest.mark.parametrize(
    ("seen", "wanted", "reason"),
    [
        (situation(capacity=0, train_s=500), 0, "no complete replica to lend"),
        (situation(train_s=500, pressure=0.8), 0, "rollout pressure is 0.80"),
        (situation(train_s=10, num_planned=2), 2, "the planner wants a larger trainer"),
        (situation(num_planned=9), 4, "the planner wants a larger trainer"),
        (situation(train_s=115), 4, "training takes 1.15 of rollout (predicted)"),
        (situation(train_s=114), 1, "training takes 1.14 of rollout (predicted)"),
        (situation(train_s=91), 1, "training takes 0.91 of rollout (predicted)"),
        (situation(train_s=90), 0, "training takes 0.90 of rollout (predicted)"),
    ],
)
def test_the_published_rule_borrows_all_or_nothing(seen, wanted, reason):
    """The artifact's order of tests and its thresholds: 0.80, 1.15, 0.90."""
    signal = published_signal(ElasticHybridConfig(), seen)
    assert (signal.step, signal.num_replicas, signal.reason) == (7, wanted, reason)


def pipeline_s(num: int) -> float:
    """Training of 120 s on 4 replicas, rollout of 60 s on 8: the longer of the two is the step."""
    return max(120.0 * 4 / (4 + num), 60.0 * 8 / (8 - num) if num < 8 else math.inf)


def free(num: int) -> float:
    """A change costs nothing."""
    return 0.0


def test_ours_borrows_as_many_as_pay():
    signal = paying_signal(ElasticHybridConfig(), situation(num_lent=0, capacity=8), pipeline_s, free)
    assert (signal.num_replicas, signal.reason) == (
        2,
        "80.0 s a step with 2 borrowed, 120.0 s with 0 (predicted)",
    )


def test_on_a_steady_pipeline_the_published_rule_goes_to_and_fro_and_ours_settles():
    """One signal a step, up to 7 of 8 replicas to lend."""
    lent = {"published": [0], "paying": [0]}
    for rule, nums in lent.items():
        config = ElasticHybridConfig(elastic_hybrid_rule=rule)
        for _ in range(6):
            num = nums[-1]
            seen = situation(num, 7, train_s=120.0 * 4 / (4 + num), rollout_s=60.0 * 8 / (8 - num))
            nums.append(borrow_signal(config, seen, pipeline_s, free).num_replicas)
    assert lent == {"published": [0, 7, 0, 7, 0, 7, 0], "paying": [0, 2, 2, 2, 2, 2, 2]}


def test_ours_gives_back_what_does_not_pay():
    assert paying_signal(ElasticHybridConfig(), situation(num_lent=6), pipeline_s, free).num_replicas == 2


def test_ours_changes_nothing_that_costs_more_than_it_wins():
    """40 s a step for the 20 steps that a signal lasts, by two replicas that change their place."""
    for each_s, num in ((399.0, 2), (400.0, 0)):
        signal = paying_signal(
            ElasticHybridConfig(), situation(num_lent=0), pipeline_s, lambda num, s=each_s: num * s
        )
        assert signal.num_replicas == num
    assert signal.reason == "no change: 80.0 s a step with 2 borrowed, 120.0 s with 0 (predicted)"


@settings(deadline=None)
@given(
    st.lists(st.floats(1, 100), min_size=2, max_size=6),
    st.lists(st.lists(st.floats(-0.0125, 0.0125), min_size=6, max_size=6), min_size=2, max_size=10),
)
def test_noise_of_a_quarter_of_the_least_gain_changes_the_number_once_at_most(times_s, noise):
    lent = [0]
    for errors in noise:
        seen = situation(num_lent=lent[-1], capacity=len(times_s) - 1)
        signal = paying_signal(
            ElasticHybridConfig(), seen, lambda num, e=errors: times_s[num] * (1 + e[num]), free
        )
        lent.append(signal.num_replicas)
    assert sum(a != b for a, b in pairwise(lent)) <= 1


def test_the_configuration_names_the_rule():
    seen = situation(num_lent=0, capacity=8, train_s=120, rollout_s=60)
    published = ElasticHybridConfig(elastic_hybrid_rule="published")
    assert borrow_signal(published, seen, pipeline_s, free).num_replicas == 8
    assert borrow_signal(ElasticHybridConfig(), seen, pipeline_s, free).num_replicas == 2


@pytest.mark.parametrize("wrong_s", [0.0, -1.0, math.nan])
def test_a_prediction_that_is_no_time_is_refused(wrong_s):
    with pytest.raises(UserError, match="a step with 0 borrowed replicas is predicted to take"):
        paying_signal(ElasticHybridConfig(), situation(), lambda _: wrong_s, free)


@pytest.mark.parametrize(
    ("field", "setting", "message"),
    [
        ("release_train_rollout_ratio", 1.2, "release_train_rollout_ratio .1.2. must .* not above"),
        ("release_train_rollout_ratio", 0.0, "must be positive"),
        ("max_workers", -1, "max_workers must not be negative"),
        ("min_rollout_gpus", -1, "min_rollout_gpus must not be negative"),
        ("replica_size_gpus", -1, "replica_size_gpus must not be negative"),
        ("signal_ttl_steps", -1, "signal_ttl_steps must not be negative"),
        ("max_rollout_pressure", 0.0, "max_rollout_pressure must be positive"),
        ("min_gain_ratio", 1.0, "min_gain_ratio must lie in"),
        ("join_timeout_s", 0.0, "join_timeout_s must be positive"),
    ],
)
def test_settings_that_make_no_sense_are_refused(field, setting, message):
    with pytest.raises(ValueError, match=f"^elastic_hybrid_.*{message}"):
        ElasticHybridConfig(**{f"elastic_hybrid_{field}": setting})


def test_a_replica_is_a_whole_copy_of_the_model():
    """TP x PP x CP; with experts over two such replicas both together."""
    config = ElasticHybridConfig()
    assert config.replica_gpus(TrainLayout(tp=2, pp=2, cp=2, dp=3)) == 8
    assert config.replica_gpus(TrainLayout(tp=2, pp=2, dp=4, ep=4)) == 8
    set_to_8 = ElasticHybridConfig(elastic_hybrid_planning_enabled=True, elastic_hybrid_replica_size_gpus=8)
    assert set_to_8.replica_gpus(TrainLayout(tp=8)) == 8
    with pytest.raises(
        UserError, match=r"gpus: 8 is not the trainer's TP 4 x PP 1 x CP 1, 4 GPUs; set that, or 0"
    ):
        set_to_8.replica_gpus(TrainLayout(tp=4, dp=2))


def units(*replicas: tuple[int, int], size: int) -> list[set[int]]:
    """Ids of the replicas in each unit, for replicas of (TP, node)."""
    placed, taken = [], dict.fromkeys(range(4), 0)
    for i, (tp, node) in enumerate(replicas):
        first = node * 8 + taken[node]
        placed.append(PlacedReplica(i, node, tuple(range(first, first + tp))))
        taken[node] += tp
    return [{each.replica_id for each in unit} for unit in lending_units(placed, size, 8)]


def test_replicas_are_lent_together_if_they_make_whole_ones_of_the_trainer():
    assert units((4, 0), (2, 0), (2, 0), size=4) == [{0}, {1, 2}]
    assert units((8, 0), (2, 1), (2, 2), size=4) == [{0}]
    assert units((3, 0), (2, 0), (2, 0), size=4) == [{1, 2}]
    assert units((2, 0), (4, 0), (2, 0), (8, 1), size=8) == [{0, 1, 2}, {3}]
    assert units((4, 0), (4, 0), (4, 1), (8, 2), (8, 3), size=16) == [{0, 1, 3}]
