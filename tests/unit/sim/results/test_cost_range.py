"""The range of a gain across the costs, against values that are worked out by hand."""

from math import exp, hypot, log

import pytest

from libra.job.findings.margins import UncertainCost
from sim.results.cost_range import CostRange, Effect, asynchronous_end, effect_of


def effect(name, *logs, factor=1.3, layout=""):
    return Effect(UncertainCost(name, name, factor, "assumed", f"time {name}", layout), logs)


def test_independent_costs_add_in_quadrature():
    found = CostRange.of(1.2, [effect("TP 2", -0.06, -0.06)], [effect("TP 4", -0.08, -0.08)])
    assert (found.low_percent, found.high_percent) == pytest.approx(
        (120 * exp(-0.1) - 100, 120 * exp(0.1) - 100)
    )
    assert found.largest.cost.name == "TP 4"


def test_a_shared_cost_counts_only_by_the_difference_of_its_effects():
    assert CostRange.of(1.2, [effect("TP 2", -0.2, -0.2)], [effect("TP 2", -0.2, -0.2)]).spread == 0
    assert CostRange.of(1.2, [effect("TP 2", -0.2)], [effect("TP 2", -0.15)]).spread == pytest.approx(0.05)


def test_effects_on_which_the_seeds_disagree_are_noise():
    assert CostRange.of(1.01, [effect("a", 0.0, 0.0)], [effect("a", 0.03, -0.02)]).spread == 0
    assert CostRange.of(1.01, [effect("a", 0.0, 0.0)], [effect("a", 0.09, 0.04)]).spread == pytest.approx(
        0.06
    )


def test_two_layouts_of_the_trainer_share_most_of_their_error():
    half = 0.5 * log(1.27)
    first, second = ([effect("training", -half, factor=1.27, layout=each)] for each in ("TP 2", "CP 2"))
    assert CostRange.of(1.1, first, second).spread == pytest.approx(hypot(0.5 * log(1.1), 0.5 * log(1.1)))
    assert CostRange.of(1.1, first, first).spread == 0


def test_the_text_names_the_deciding_cost_where_the_gain_vanishes_and_how_to_measure_it():
    # The arm's throughput is inversely proportional to its cost, so a gain of 1.2 vanishes at 1.2 times that cost.
    text = str(CostRange.of(1.2, [effect("TP 2", 0.0)], [effect("TP 4", -log(1.3))]))
    assert "is -7.7 to +56.0 %. It depends most on TP 4 (assumed)" in text
    assert text.endswith("It vanishes at 1.20 times that cost. To measure that cost, time TP 4.")
    assert "vanishes" not in str(CostRange.of(2.0, [effect("TP 2", 0.0)], [effect("TP 4", -0.05)]))


@pytest.mark.parametrize("value", [0.0, float("nan"), float("inf")])
def test_a_metric_without_a_ratio_has_no_effect(value):
    assert effect_of(effect("a").cost, [1.0], [value]) is None


def engine(tp, *logs):
    name = f"decoding at TP {tp}"
    return Effect(UncertainCost(name, name, 1.3, "assumed", "time it", family="decoding"), logs)


def test_two_tp_sizes_share_most_of_their_error():
    assert CostRange.of(1.2, [engine(2, -0.2)], [engine(4, -0.2)]).spread == pytest.approx(
        0.55 * hypot(0.2, 0.2)
    )
    assert CostRange.of(1.2, [engine(2, -0.2)], [engine(2, -0.1)]).spread == pytest.approx(0.1)
    alone = CostRange.of(1.2, [engine(2, 0.0)], [engine(4, -0.2)])
    assert (alone.spread, alone.largest.cost.name) == (pytest.approx(0.2), "decoding at every TP size")


@pytest.mark.parametrize(
    ("ratio", "spread"), [(1.0, 0.0), (1.04, 0.75 * log(1.04)), (2.0, log(1.15)), (0.5, log(1.15))]
)
def test_a_policys_gain_has_a_least_width_even_if_no_cost_moves_it(ratio, spread):
    same = [effect("a", -0.2)]
    assert CostRange.of(ratio, same, same, of_policy=True).spread == pytest.approx(spread)


@pytest.mark.parametrize(
    ("before", "after", "metric", "ends"),
    [
        (0, 2, "trained_tokens_per_s", (1, 1.5)),
        (0, 2, "step_s", (1 / 1.5, 1)),
        (2, 0, "trained_tokens_per_s", (1 / 1.5, 1)),
        (1, 2, "trained_tokens_per_s", (1, 1)),
        (0, 2, "staleness_mean", (1, 1)),
    ],
)
def test_a_range_against_an_on_policy_job_is_wider_where_it_favours_asynchrony(before, after, metric, ends):
    end = asynchronous_end({"max_head_offpolicyness": before}, {"max_head_offpolicyness": after}, metric)
    same = [effect("a", -0.2)]
    found = CostRange.of(1.0, same, same, favoured_end=end)
    assert (1 + found.low_percent / 100, 1 + found.high_percent / 100) == pytest.approx(ends)
