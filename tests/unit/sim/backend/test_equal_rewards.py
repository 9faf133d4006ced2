"""The price of a trainer that skips groups whose rewards are all equal."""

import json

import pytest

import sim
from libra.config.document import apply_overrides, load_document
from libra.job.resolve import resolve
from sim.backend.config import SimConfig
from sim.cli.main import main
from sim.searches.space import Space
from sim.validation.calibrate_run import calibrate_run
from tests.system.tiny import write_experiment

JOB = {
    "cost.profile": "libra",
    "workload": {"kind": "preset", "preset": "tau_dialogue", "num_prompts": 64, "reward_probability": 0.5},
    "batch_size": 32,
    "n_samples": 4,
    "max_concurrent_rollouts": 32,
    "max_head_offpolicyness": 0,
    "cost.train.fixed_s": 0.0,
    "trainer.train_tp_size": 4,
}
OFF = {"cost.train.skip_equal_rewards": False}


def resolved(path, more):
    document = load_document(path)
    apply_overrides(document, more, "the test")
    return resolve(document, {"sim": SimConfig})


def train_s(run):
    steps = run.train_steps
    return (steps["finished_s"] - steps["started_s"] + steps["streamed_s"].fillna(0)).sum()


@pytest.mark.parametrize(
    ("more", "skips"),
    [
        ({}, True),
        ({"cost.profile": "verl"}, False),
        ({"executor.playback": True}, False),
        ({"executor.overlong.penalty": 1.0}, False),
        (OFF, False),
    ],
)
def test_only_a_real_job_with_the_workloads_own_rewards_skips(tmp_path, more, skips):
    assert resolved(write_experiment(tmp_path, JOB), more).experiment.cost.train.skip_equal_rewards is skips


@pytest.mark.parametrize("streams", [False, True])
def test_steps_shrink_by_the_tokens_of_equal_groups(tmp_path, streams):
    path = write_experiment(tmp_path, JOB | {"stream_training": streams})
    whole, skipping = sim.run(path, set=OFF), sim.run(path)
    assert whole.train_steps["num_tokens"].tolist() == skipping.train_steps["num_tokens"].tolist()
    last = whole.turns.groupby("trajectory_id").last()
    rows = whole.trajectories.dropna(subset="train_step").set_index("trajectory_id")
    tokens = (last["prompt_tokens"] + last["output_tokens"])[rows.index]
    differ = rows.groupby("group_id")["reward"].transform("nunique") > 1
    share = tokens[differ].sum() / tokens.sum()
    assert 0.2 < share < 0.8
    assert train_s(skipping) / train_s(whole) == pytest.approx(share, abs=0.06)


def test_unknown_rewards_are_computed_and_a_batch_without_signal_takes_the_fixed_time(tmp_path):
    path = write_experiment(tmp_path, {"cost.profile": "libra"})
    assert train_s(sim.run(path)) == train_s(sim.run(path, set=OFF))
    path = write_experiment(tmp_path, JOB | {"workload.reward_probability": 0.0, "cost.train.fixed_s": 3.0})
    assert train_s(sim.run(path)) == pytest.approx(2 * 3.0)


@pytest.mark.parametrize("streams", [False, True])
def test_calibration_does_not_take_skipped_groups_for_a_faster_trainer(tmp_path, streams):
    path = write_experiment(tmp_path, JOB | {"stream_training": streams, "cost.train.time_factor": 1.7})
    sim.run(path, out=tmp_path / "run")
    assert calibrate_run(tmp_path / "run").settings["cost.train.time_factor"] == pytest.approx(1.7, rel=0.01)


def test_plans_and_searches_expect_the_shorter_step(tmp_path):
    def predicted_s(more):
        path = write_experiment(tmp_path, JOB | more)
        assert main(["plan", "--simulate", "0", str(path), "--json", str(tmp_path / "plan.json")]) == 0
        planned = json.loads((tmp_path / "plan.json").read_text())["configured"]["train_s"]
        (tmp_path / "plan.json").unlink()
        space = Space(load_document(path))
        return planned, space.model.train_s(space.given.experiment.train_layout())

    no_sync = {"cost.sync.mode": "direct"}
    for skipping_s, whole_s in zip(predicted_s(no_sync), predicted_s(no_sync | OFF), strict=True):
        assert 0.3 < skipping_s / whole_s < 0.8
