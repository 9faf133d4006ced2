"""With `drain_interval`, rollout drains and then waits for the evaluation, in a simulation and in a real run."""

import pytest

from libra.core.errors import UserError
from libra.record.reader import Run
from tests.support.fake_run import run_fake
from tests.support.slotted import job, run, table

TASK = {"kind": "code_agent", "sandbox": {"max_concurrent": 16}}
DRAINING = {"drain_interval": 2, "max_concurrent_rollouts": 16}


def simulated(tmp_path, evaluation=None, **settings):
    given = job(
        TASK, table(tmp_path, calls=[100]), batch=4, steps=6, staleness=3, evaluation=evaluation or {}
    )
    return run(given, **DRAINING | settings)


def first_versions(record):
    return record.turns.query("turn == 0")["version_first"].value_counts().to_dict()


def test_each_period_starts_with_its_own_weights(tmp_path):
    assert first_versions(simulated(tmp_path).record) == {0: 8, 2: 8, 4: 8}
    assert first_versions(simulated(tmp_path, drain_interval=0).record)[0] == 16


def test_an_evaluation_has_the_drained_engines_to_itself(tmp_path):
    plain, evaluated = (simulated(tmp_path, each) for each in (None, {"max_tasks": 4, "interval_steps": 2}))
    longer_s = evaluated.train_steps["finished_s"] - plain.train_steps["finished_s"]
    assert longer_s.tolist() == pytest.approx([0, 0, 100, 100, 200, 200], abs=5)


def test_a_real_run_drains_and_waits_for_its_evaluation(tmp_path):
    sets = ("total_steps=4", "batch_size=4", "max_head_offpolicyness=3", "max_concurrent_rollouts=16")
    evaluation = "executor.evaluation={interval_steps: 2, n_samples: 4}"
    record = Run.open(run_fake(tmp_path, *sets, "drain_interval=2", evaluation).outcome.attempt)
    assert first_versions(record) == {0: 8, 2: 8}
    loaded_s = record.train_steps.set_index("version")["load_first_s"][2]
    started_s = record.turns.query("version_first == 2")["started_s"].min()
    assert started_s - loaded_s >= 0.9 * record.summary["evaluation_s"] > 0


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"drain_interval": 3, "sync_interval": 2}, "synced only every 2 steps"),
        ({"drain_interval": -1}, "drain_interval"),
        ({"policies.admission.kind": "over_provision"}, "has no field drain_interval"),
    ],
)
def test_a_drain_that_could_not_happen_is_refused(tmp_path, settings, message):
    with pytest.raises(UserError, match=message):
        simulated(tmp_path, **settings)
