"""A fleet as one job on a real Slurm. Engines, ranks and nvidia-smi are stand-ins."""

import json

import pytest
import yaml

from libra.system.slurm.commands import ask
from sim.runner.attempts import trained_trajectories
from sim.validation.replay import replay
from tests.support.fake_run import EXPERIMENT
from tests.support.slurm_runs import SlurmRun
from tests.support.stand_in import write_programs

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]


def test_a_fleet_runs_on_its_gpus_of_two_nodes_and_resumes_after_the_time_limit(hosts, tmp_path, model):
    control, run = tmp_path / "control", SlurmRun(hosts, tmp_path / "run")
    python = str(write_programs(control))
    (tmp_path / "one.yaml").write_text(EXPERIMENT)
    own = {"experiment": "one.yaml", "set": {"hardware_config": "A800", "total_steps": 6}}
    pipelines = {"a": own | {"train": 1, "rollout": "1-2"}, "b": own | {"train": 3, "rollout": "2-3"}}
    engines = {"python": python, "endpoints": []}
    fleet = {
        "name": "pair",
        "fleet": {"num_nodes": 2, "gpus_per_node": 2, "pipelines": pipelines},
        "executor": {"model_path": str(model), "trainer_python": python, "engines": engines},
    }  # fmt: skip
    (path := tmp_path / "fleet.yaml").write_text(yaml.safe_dump(fleet))
    checked = hosts.executor("check", path, "--launcher", "slurm", "--out", run.out)
    assert "Slurm would take it" in checked.stdout, checked.stderr
    (control / "allow").write_text("2")
    run.submit(path, LIBRA_STAND_IN=str(control), PATH=f"{control}:{hosts.env['PATH']}")

    def training() -> dict[str, str]:
        return {
            row["pipeline"]: row["gpus"] for row in run.status().get("gpus", ()) if row["use"] == "training"
        }

    run.until((control / "step-3").exists)
    run.until(lambda: training() == {"a": "1", "b": "3"})
    programs = [json.loads(each.read_text()) for each in control.glob("*.json")]
    assert sorted((each["role"], each["node"], each["gpus"]) for each in programs) == [
        # The batch node, node1, is used last, so it has GPUs 2 and 3.
        ("engine", "node1", "0"), ("engine", "node1", "0"), ("engine", "node1", "1"), ("engine", "node2", "1"),
        ("rank 0", "node1", "1"), ("rank 0", "node2", "1"),
    ]  # fmt: skip
    assert sorted(each["options"]["--port"][:2] for each in programs if each["role"] == "engine") == [
        "16", "16", "17", "17",
    ]  # fmt: skip
    ask(["scancel", "--batch", "--signal=USR1", run.job_id])
    run.until(lambda: run.state.phase == "saving")
    (control / "allow").write_text("6")
    run.assert_ends("COMPLETED", 0)
    assert (run.job.num_requeues, run.state.phase, run.state.step) == (1, "done", 12)
    for name in "ab":
        assert sorted(trained_trajectories(run.out / "pipelines" / name).trajectory_id) == list(range(48))
    assert replay(run.out).difference == ""
