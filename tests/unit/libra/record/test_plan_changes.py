"""What a change of plan was to bring, what it brought, and what it took."""

import math

import numpy as np
import pytest

from libra.record.summary.changes import NO_CHANGES, change_metrics, describe_changes, plan_changes

POOLS = {
    "t_s": np.array([0.0, 45.0, 65.0]),
    "train_gpus": np.array([4, 2, 6]),
    "rollout_gpus": np.array([4, 2, 2]),
    "transition_gpus": np.array([0, 4, 0]),
    "lent_gpus": np.array([0, 0, 0]),
    "idle_gpus": np.array([0, 0, 0]),
}


def steps(*finished_s, staleness=0.0, tokens=100):
    return {
        "finished_s": np.array(finished_s, dtype=float),
        "staleness_max": np.broadcast_to(staleness, len(finished_s)),
        "num_tokens": np.broadcast_to(tokens, len(finished_s)),
    }


def plans(*rows):
    """Status, then found, in force, predicted before and after."""
    columns = ("ready_s", "applied_s", "current_step_s", "step_s")
    return {
        "plan_id": np.arange(len(rows)),
        "status": np.array([row[0] for row in rows], dtype=object),
        **{name: np.array([row[i + 1] for row in rows], dtype=float) for i, name in enumerate(columns)},
    }


START = ("applied", 0.0, 0.0, math.nan, math.nan)


def test_steps_before_are_compared_with_steps_after_and_those_between_count_to_neither():
    table = plans(START, ("dropped", 10.0, math.nan, 20.0, 19.0), ("applied", 45.0, 65.0, 20.0, 15.0))
    changes = plan_changes(table, steps(9, 20, 32, 45, 70, 75, 80, 85), POOLS)
    expected = {
        "plan_id": 2,
        "ready_s": 45.0,
        "applied_s": 65.0,
        "predicted_before_s": 20.0,
        "predicted_after_s": 15.0,
        "before_s": 12.0,  # The first step fills the pipeline.
        "after_s": 5.0,  # The step that ended at 70 saw the change.
        "lost_s": 20.0 * 4 / 8,
        "saved_s": 4 * 12.0 - (85 - 45),
        "saved_share": 8 / 93,
    }
    assert {name: column.tolist() for name, column in changes.items()} == {
        k: [v] for k, v in expected.items()
    }
    assert change_metrics(changes) == {
        "num_plan_changes": 1.0,
        "plan_gain_predicted": pytest.approx(0.25),
        "plan_gain_realised": pytest.approx(8 / 93),
    }


def test_a_step_belongs_to_one_side_of_one_change_and_only_the_nearest_count():
    table = plans(START, ("applied", 1000.0, 1000.0, 9.0, 8.0), ("applied", 1100.0, 1100.0, 9.0, 8.0))
    ends = [*range(30, 901, 30), *range(910, 1001, 10), *range(1020, 1101, 20), *range(1101, 1200)]
    changes = plan_changes(table, steps(*ends), POOLS)
    assert changes["before_s"].tolist() == [10.0, 20.0]
    assert changes["after_s"].tolist() == [20.0, 1.0]


def test_without_steps_on_both_sides_there_is_no_gain_to_tell():
    changes = plan_changes(plans(START, ("applied", 45.0, 65.0, 20.0, 15.0)), steps(10, 30), POOLS)
    expected = NO_CHANGES | {"num_plan_changes": 1.0, "plan_gain_predicted": 0.25}
    assert change_metrics(changes) == pytest.approx(expected, nan_ok=True)


def test_batches_that_piled_up_during_a_pause_are_no_gain():
    table = plans(START, ("applied", 60.0, 100.0, 10.0, 9.0))
    ends = [10, 20, 30, 40, 50, 60, 101, 102, 103, 113, 123, 133]
    changes = plan_changes(table, steps(*ends, staleness=2.0), POOLS)
    assert (changes["before_s"][0], changes["after_s"][0], changes["saved_s"][0]) == (10.0, 10.0, -13.0)
    assert describe_changes(change_metrics(changes)).startswith(
        "1 change of plan cost about 10.8 % of the time"
    )
    too_short = plan_changes(table, steps(*ends[:-1], staleness=2.0), POOLS)
    assert math.isnan(change_metrics(too_short)["plan_gain_realised"])


def test_a_loan_hides_what_a_plan_gained():
    table, ends = plans(START, ("applied", 40.0, 40.0, 10.0, 9.0)), steps(10, 20, 30, 40, 45, 50, 55)
    assert plan_changes(table, ends, POOLS)["saved_s"][0] == 15.0
    figures = change_metrics(plan_changes(table, ends, POOLS | {"lent_gpus": np.array([0, 0, 2])}))
    assert math.isnan(figures["plan_gain_realised"])
    assert "cannot tell what its loans gained" in describe_changes(figures | {"gpu_lent_share": 0.1})


def test_smaller_batches_are_no_gain():
    table = plans(START, ("applied", 40.0, 40.0, 10.0, 9.0))
    changes = plan_changes(table, steps(10, 20, 30, 40, 45, 50, 55, tokens=[100] * 4 + [50] * 3), POOLS)
    assert changes["after_s"][0] == 5.0
    assert math.isnan(change_metrics(changes)["plan_gain_realised"])


def test_a_run_that_never_changed_has_nothing_new():
    nothing = {name: values[:0] for name, values in POOLS.items()}
    for table in (plans(), plans(START)):
        figures = change_metrics(plan_changes(table, steps(10, 30), nothing))
        assert figures == pytest.approx(NO_CHANGES, nan_ok=True)
