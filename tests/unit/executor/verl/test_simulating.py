"""The record of a verl job as a workload and an experiment."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest

import sim
from libra.core.errors import UserError
from sim.validation.calibrate_run import calibrate_run
from tests.support.shorthands import completed_document
from tests.support.verl_stand_in import FAULTY, Job

HOUR_S = 3600.0
FIXTURES = Path(__file__).resolve().parents[3] / "fixtures"


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    """The folder of a job that was killed in its fourth step. An hour passes between its steps."""
    job = Job(tmp_path_factory.mktemp("verl") / "record")

    async def main():
        for _ in range(3):
            await job.step()
            job.driver._began_s -= HOUR_S
        await job.call(job.submit(4, 3)[0], [1])

    asyncio.run(main())
    job.attempt._lock.let_go()
    return job.out


def test_the_record_of_a_killed_job_is_an_experiment_that_its_trainer_paces(killed):
    result = sim.run({"workload": killed})
    config = result.record.config
    assert (config["batch_size"], config["total_steps"], config["colocate"]) == (32, 3, True)
    assert config["heterogeneous_rollout"]["scheduling"] == {"scheduler_type": "verl"}
    assert len(result.record.train_steps) == 3
    assert result.summary["schedule_bound_s"] <= result.record.end_s < HOUR_S / 10
    assert sim.replay(killed).difference == ""


def test_without_a_trainer_the_arrival_times_stay_and_a_note_says_so(killed):
    result = sim.run({"workload": killed}, set={"train_gpus": 0, "colocate": False})
    assert result.record.end_s > 2 * HOUR_S
    assert any("arrival times pace the run" in note for note in result.record.manifest["notes"])


def test_it_calibrates_and_sweeps(killed):
    settings = calibrate_run(killed).settings
    result = sim.sweep({"workload": killed}, ["verl", (FAULTY, {"chunk": 4})], seeds=2, set=settings)
    assert (result.status, len(result.frame)) == ("done", 4)
    assert "cost.rollout.step_time_factors" in settings


def test_the_benchmark_ranks_a_router_on_it(killed, tmp_path):
    options = {"references": ["laminar"], "seeds": 2, "out": tmp_path}
    frame = sim.benchmark("verl", experiment={"workload": killed}, **options).frame.set_index("method")
    assert frame.status[["sync", "verl"]].tolist() == ["finished"] * 2
    assert "which a verl job cannot serve" in frame.cause["laminar"]
    assert not frame.caveats.any()


def test_an_experiment_keeps_what_it_gives(killed):
    context = {"heterogeneous_rollout.max_model_len": 32_768}
    placed = completed_document("quickstart", {"workload": killed, **context}).tree
    assert placed == completed_document("quickstart", context).tree | {
        "workload": {"kind": "run", "path": str(killed)}
    }
    other = completed_document({"workload": killed, "cluster": {"num_nodes": 2}, "batch_size": 64}).tree
    assert (other["cluster"]["num_nodes"], other["max_concurrent_rollouts"], other["total_steps"]) == (
        2,
        64,
        1,
    )
    assert other["train_gpus"] > 1  # the planner's for this cluster, and not the record's


@pytest.mark.parametrize("version", [1, 2])
def test_a_stored_record_simulates_and_calibrates_and_cannot_name_code(version, tmp_path):
    shutil.unpack_archive(FIXTURES / f"verl-job-v{version}/record.tar.xz", tmp_path)
    record = tmp_path / "job/attempts/001"
    run = sim.run({"workload": record}, set=calibrate_run(record).settings).record
    assert (run.config["model_arch_config"], run.config["batch_size"], len(run.train_steps)) == (
        "Qwen3-8B",
        32,
        3,
    )
    assert run.end_s / 3 == pytest.approx(60.0, rel=0.1)
    assert sim.replay(record).difference == ""
    stored = json.loads((record / "job.json").read_text())
    stored.get("config", stored)["policies.admission.kind"] = "mine.py:Mine"
    (record / "job.json").write_text(json.dumps(stored))
    assert "mine.py" not in str(completed_document({"workload": record}).tree)
    for text, said in (("[]", "cannot be read"), ('{"schema_version": 3}', "has version 3.*upgrade")):
        (record / "job.json").write_text(text)
        with pytest.raises(UserError, match=rf"job\.json: {said}"):
            completed_document({"workload": record})


def test_the_simulated_host_serves_what_verl_serves(killed, tmp_path):
    (tmp_path / "aborting.py").write_text("""
from dataclasses import dataclass
from libra import api

@dataclass(frozen=True)
class Config:
    pass

class Aborting:
    def __init__(self, config: Config, rng):
        self.placement = api.Placement(lambda _, view: view.least_turns() and (view.least_turns()[0], ""))

    def on_event(self, now, event, view):
        yield from self.placement.on_event(event, view)
        if isinstance(event, api.TurnFinished):
            running = [each for each in view.trajectories.values() if each.place is api.Place.GENERATING]
            yield from (api.AbortTurn(each.trajectory_id, each.submit_id, "") for each in running[:1])
""")
    policy = f"{tmp_path / 'aborting.py'}:Aborting"
    hosted, free = (sim.run({"workload": killed}, policy, set=more) for more in ({}, {"sim.host": "libra"}))
    assert (hosted.record.actions["type"] == "AbortTurn").any()
    assert hosted.record.trajectories["num_aborted_turns"].sum() == 0
    assert free.record.trajectories["num_aborted_turns"].sum() > 0
    with pytest.raises(UserError, match="uses LoadWeights, which a verl job cannot serve"):
        sim.run({"workload": killed}, "libra.methods.laminar:Laminar")
