"""A retired key gets one line that says where it is and to delete it, through every interface."""

import pytest

import sim
from executor.cli.main import main as executor_main
from libra.core.errors import UserError
from sim.cli.main import main

ADVICE = "is retired, and Libra now always acts as its default did; delete it"
TABLE = "workload: {kind: turns, path: table.csv}\n"
SIMULATED = (
    "workload: {kind: environment, environment: {kind: cipher}, simulated: {kind: turns, path: table.csv}}\n"
)
KEYS = [
    "streaming_rule",
    "cost.rollout.bounded",
    "cost.rollout.full_b200_bandwidth",
    "cost.rollout.network_latency",
    "cost.rollout.slow_kernels",
    "cost.train.compute.bounded",
    "cost.train.compute.fitted_to_ranks",
    "global_resource_planner.counts_all_work",
    "workload.details",
    "workload.recorded_usage",
]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "table.csv").write_text("prompt_tokens,output_tokens\n" + "20,30\n" * 64)
    return tmp_path


def refusal(capsys, code):
    assert code != 0
    (line,) = capsys.readouterr().err.splitlines()
    return line


@pytest.mark.parametrize("key", KEYS)
def test_each_key_is_refused_in_an_override(folder, capsys, key):
    (folder / "job.yaml").write_text(TABLE)
    line = refusal(capsys, main(["run", "job.yaml", "--set", f"{key}=true"]))
    assert "--set" in line
    assert line.endswith(f"{key}: {ADVICE}")
    with pytest.raises(UserError, match=f"{key}: {ADVICE}$"):
        sim.check("job.yaml", set={key: True})


@pytest.mark.parametrize("command", ["run", "check", "sweep", "search", "plan"])
def test_the_line_names_its_place_in_a_file(folder, capsys, command):
    (folder / "job.yaml").write_text(f"{TABLE}cost:\n  rollout:\n    bounded: false\n")
    line = refusal(capsys, main([command, "job.yaml"]))
    assert line.endswith(f"job.yaml:4: cost.rollout.bounded: {ADVICE}")
    assert sorted(path.name for path in folder.iterdir()) == ["job.yaml", "table.csv"]


def test_a_training_job_is_refused_alike(folder, capsys):
    (folder / "job.yaml").write_text(
        f"{SIMULATED}executor: {{model_path: Qwen/Qwen3-4B}}\nhardware_config: H100\n"
    )
    sets = ["--set", "workload.simulated.details=true"]
    assert f"workload.simulated.details: {ADVICE}" in refusal(capsys, main(["check", "job.yaml", *sets]))
    code = executor_main(["check", "job.yaml", "--plan-only", *sets])
    assert f"workload.simulated.details: {ADVICE}" in refusal(capsys, code)


def test_an_arm_of_a_sweep_is_refused_alike(folder, capsys):
    axes = "sweep:\n  axes:\n    rule:\n      new: {}\n      old: {streaming_rule: small_parts}\n"
    (folder / "job.yaml").write_text(
        TABLE
        + axes
        + "hardware_config: H100\nmodel_arch_config: Qwen3-8B\ncluster: {num_nodes: 1}\nn_samples: 1\n"
    )
    line = refusal(capsys, main(["sweep", "job.yaml"]))
    assert "job.yaml:6" in line
    assert f"streaming_rule: {ADVICE}" in line


def test_a_pipeline_of_a_fleet_is_refused_alike(capsys):
    pipeline = "fleet.pipelines.search.set"
    line = refusal(
        capsys, main(["fleet", "two_pipelines", "--set", f"{pipeline}.streaming_rule=small_parts"])
    )
    assert f"streaming_rule: {ADVICE}" in line
