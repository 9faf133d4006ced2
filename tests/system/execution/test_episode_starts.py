"""A sandbox starts at the same moment in the executor and in the simulator, so `start_ahead`'s gain is predicted."""

import random

import pytest
import yaml

import sim
from tests.support.whole_system.job import Job, Script, Turn, plain_job
from tests.support.whole_system.play import play_cleanly
from tests.support.whole_system.properties.agreement import disagreements
from tests.support.whole_system.simulator_run import simulate_at_mock_speed

AHEAD = {"start_ahead.enabled": True}
EVALUATION = {"executor.evaluation": {"max_tasks": 4, "interval_steps": 1, "environment": {"num_tasks": 4}}}


def agent_job(settings=()):
    """Return an on-policy job whose sandboxes take about as long to start as its episodes to play."""
    rng = random.Random(0)

    def script():
        turns = tuple(Turn(rng.randint(5, 30), rng.uniform(1, 3)) for _ in range(2))
        return Script(turns, rng.uniform(4, 8), rng.randint(0, 1))

    job = plain_job([[script(), script()] for _ in range(40)], {"total_steps": 5, **dict(settings)})
    job.must_agree = True
    return job


def play_in_agreement(job, folder):
    played = play_cleanly(job, folder)
    assert disagreements(played.executed, played.simulated) == {}
    return played


def gain_points(plain, ahead):
    return 100 * (ahead.summary["trained_tokens_per_s"] / plain.summary["trained_tokens_per_s"] - 1)


@pytest.mark.parametrize("async_reset", [False, True], ids=["start_sandbox", "async reset"])
def test_the_record_of_a_plain_run_predicts_the_gain_of_start_ahead(tmp_path, async_reset):
    task = {"workload.environment.async_reset": async_reset, "workload.slots": {"calls": 3}}
    plain = play_in_agreement(agent_job(task), tmp_path / "plain")
    ahead = play_in_agreement(agent_job(task | AHEAD), tmp_path / "ahead")
    record = {
        "workload.simulated": {
            "kind": "run",
            "path": str(tmp_path / "plain/run/attempts/001"),
            "order": "file",
        }
    }
    predicted = [
        simulate_at_mock_speed(
            agent_job(task | record | more).write(tmp_path / name), tmp_path / name / "out"
        )
        for name, more in (("from the record", {}), ("from the record, ahead", AHEAD))
    ]
    measured = gain_points(plain.executed, ahead.executed)
    assert measured > 30
    assert gain_points(*predicted) == pytest.approx(measured, abs=5)


def test_the_simulator_opens_only_as_many_held_out_environments_as_the_executor(tmp_path):
    seconds = {}
    for room in (1, 4):
        job = agent_job(AHEAD | EVALUATION | {"start_ahead.evaluation_environments": room})
        seconds[room] = play_in_agreement(job, tmp_path / str(room)).simulated.summary["evaluation_s"]
    assert seconds[1] > 2 * seconds[4]


@pytest.mark.parametrize(
    "slots",
    [
        {"calls": 1},
        {"calls": 4, "rewards": 1},
        {"calls_per_s": 0.3},
        {"calls_per_node": 1, "rewards_are_calls": True, "limits_starts": True},
    ],
    ids=str,
)
def test_playback_waits_for_the_slots_that_its_simulation_counts(tmp_path, slots):
    job = agent_job({"executor.playback": True, "workload.slots": slots, "cluster.num_nodes": 2})
    assert play_in_agreement(job, tmp_path).executed.summary["slot_wait_mean_s"] > 0.3


def search(job, folder):
    small = {"candidates": 2, "seeds": 2, "jobs": 1}
    sim.search(job.write(folder), out=folder / "search", **small)
    return folder / "search"


def test_a_search_starts_ahead_in_a_job_that_evaluates_and_the_executor_agrees_on_each_of_its_files(tmp_path):
    sizes = {"total_steps": 4, "executor.evaluation.interval_steps": 3}
    job = agent_job(EVALUATION | sizes | {"workload.slots": {"calls": 2}})
    found = search(job, tmp_path)
    files = {path.stem: yaml.safe_load(path.read_text()) for path in found.glob("*.yaml")}
    assert files["best"]["start_ahead"]["enabled"]
    assert len(files) >= 3
    for name, config in files.items():
        play_in_agreement(Job(config, job.scripts, must_agree=True), tmp_path / name)


def test_a_search_says_why_evaluations_keep_it_from_starting_ahead(tmp_path, capsys):
    job = agent_job(EVALUATION | {"start_ahead.max_environments": 8, "total_steps": 2})
    small = {"candidates": 1, "seeds": 1, "jobs": 1, "choices": False}
    sim.search(job.write(tmp_path), out=tmp_path / "search", **small)
    assert "set start_ahead.evaluation_environments" in " ".join("".join(capsys.readouterr()).split())
