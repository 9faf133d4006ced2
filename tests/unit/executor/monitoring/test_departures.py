"""When a stage counts as slow, on stages whose times are given. `test_prediction.py` has whole runs."""

from types import SimpleNamespace

import pytest

from executor.monitoring import stage_watch
from executor.monitoring.stage_times import CLOSE, GENERATION, ROUGH, TOOLS, PredictedTimes, Stage, TrainStep
from executor.monitoring.stage_watch import Departures
from libra.config.executor.block import ExecutorConfig
from libra.config.reading.tree import Document
from libra.job.resolve import resolve
from tests.support.slotted import job, table


def calls(count, took_s, predicted_s=1.0, tolerance=CLOSE, kind=TOOLS, tp=0):
    stage = Stage(kind, tolerance, tp)
    for trajectory in range(count):
        stage.add(trajectory, took_s, predicted_s)
    return stage


def after(*steps, step_s=5.0):
    departures = Departures()
    for stages in steps:
        departures.update(stages, step_s)
    return departures.current


@pytest.mark.parametrize(
    ("took_s", "step_s", "num_steps", "is_slow"),
    [
        (2.1, 5.0, 3, True),
        (1.9, 5.0, 3, False),  # less than twice its prediction
        (2.1, 5.0, 2, False),
        (2.1, 10.9, 3, True),
        (2.1, 11.1, 3, False),  # Its delay of 1.1 s is less than a tenth of the step.
    ],
)
def test_a_stage_is_slow_at_twice_its_prediction_for_three_steps(took_s, step_s, num_steps, is_slow):
    found = after(*[{"shell": calls(4, took_s)}] * num_steps, step_s=step_s)
    assert found == ({"shell": "takes 2.10 s a trajectory, where 1.00 s are predicted"} if is_slow else {})


def test_a_stage_is_compared_with_its_first_steps_for_the_same_work():
    first = [{"shell": calls(4, 1.5, tolerance=ROUGH)}] * 2
    assert after(*first, *[{"shell": calls(40, 1.5, tolerance=ROUGH)}] * 3) == {}
    assert after(*first, *[{"shell": calls(2, 3.5, tolerance=ROUGH)}] * 3) == {
        "shell": "takes 3.50 s a trajectory, where it took 1.50 s for the same work at first"
    }


def test_a_replica_is_compared_with_those_of_its_size_for_the_same_work():
    replicas = {
        "busy": calls(30, 3.0, 2.0, ROUGH, GENERATION, tp=1),
        "slow": calls(2, 4.0, 1.0, ROUGH, GENERATION, tp=1),
        "larger": calls(2, 9.0, 1.0, ROUGH, GENERATION, tp=2),
    }
    assert after(*[replicas] * 3) == {
        "slow": "takes 4.00 s a trajectory, where the other replicas take 1.50 s for the same work"
    }


def test_late_in_a_run_a_delay_is_still_weighed_against_one_step(monkeypatch):
    timer = SimpleNamespace(stages_of=lambda steps, trained: {"the tool shell": calls(4, 3.0)})
    monkeypatch.setattr(stage_watch, "PredictedTimes", lambda resolved: None)
    monkeypatch.setattr(stage_watch, "StageTimer", lambda times: timer)
    comparison = stage_watch.Comparison(None)
    for version in range(1, 101):
        lines, _ = comparison.after([], TrainStep(version, 10.0 * version, 1.0, (), {}))
    assert lines == [
        "measured (predicted) up to step 100: tools 3.00 s (1.00 s)",
        "slow: the tool shell takes 3.00 s a trajectory, where 1.00 s are predicted",
    ]


def test_the_prices_of_a_tool_and_of_the_reward_are_the_means_of_the_jobs_table(tmp_path):
    given = job({"kind": "code_agent"}, table(tmp_path, calls=[2, 4, 9], reward_s=7, count=32))
    times = PredictedTimes(resolve(Document(given), {"executor": ExecutorConfig}))
    assert (times.tool("shell"), times.reward_s) == ((5, CLOSE), 7)
    assert times.tool("absent") == (5, ROUGH)
