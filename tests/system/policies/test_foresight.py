"""Policies that know what trajectories will do: the simulator runs and replays them, the executor refuses them."""

import dataclasses
import json

import pytest

from executor.cli.main import main as executor_main
from libra.policies.registry import BUILT_IN
from sim.cli.main import main
from tests.support.fake_run import EXPERIMENT, write_model
from tests.system.tiny import TURNS, write_experiment

CLAIRVOYANT = "tests.support.clairvoyant:Clairvoyant"
ROUTER = "heterogeneous_rollout.scheduling.scheduler_type"
FAULTS = {"sim.faults.slow_tool": {"fraction": 0.5, "slowdown": 3.0, "hang_fraction": 0.2}}


def run(folder, changes=None):
    """A run of the tiny experiment under the clairvoyant router."""
    path = write_experiment(folder, {ROUTER: CLAIRVOYANT, "train_gpus": 0, **(changes or {})})
    assert main(["run", str(path), "--out", str(folder / "run")]) == 0
    return folder / "run"


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"train_gpus": 4},
        {**FAULTS, "sim.tool_timeout_s": 2.0},
        {"workload": {"kind": "preset", "preset": "terminal_agent", "num_prompts": 3}},
    ],
    ids=["rollout", "training", "tool faults", "preset"],
)
def test_a_run_replays_exactly_from_its_configuration(tmp_path, capsys, monkeypatch, changes):
    directory = run(tmp_path, changes)
    monkeypatch.chdir("/")  # the record knows where its workload lay
    capsys.readouterr()
    assert main(["replay", str(directory)]) == 0
    assert "all actions equal" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "a policy with foresight is replayed with the workload of its run"),
        (TURNS.replace("a,0,300", "a,0,301"), "is not in the workload as the run played it"),
        ("\n".join(TURNS.splitlines()[:4]) + "\n", "is not in the workload as the run played it"),
    ],
    ids=["gone", "changed", "shorter"],
)
def test_a_workload_that_is_not_there_any_more_is_named_in_one_line(tmp_path, capsys, content, message):
    directory = run(tmp_path)
    if content is None:
        (tmp_path / "turns.csv").unlink()
    else:
        (tmp_path / "turns.csv").write_text(content)
    capsys.readouterr()
    assert main(["replay", str(directory)]) == 2
    out, err = capsys.readouterr()
    (line,) = err.splitlines()
    assert message in line
    assert str(directory) in line
    assert out == ""


def test_other_foresight_than_the_runs_is_a_difference(tmp_path, capsys):
    """Lengths that no arrival tells: only the decisions show that they were changed."""
    directory = run(tmp_path, {"heterogeneous_rollout.instances": [{"tp": 2, "count": 1}]})
    (tmp_path / "turns.csv").write_text(TURNS.replace("c,0,200,15,shell", "c,0,200,990,shell"))
    capsys.readouterr()
    assert main(["replay", str(directory)]) == 1
    assert "seq " in capsys.readouterr().out


def test_a_record_says_where_its_workload_lay(tmp_path):
    host = json.loads((run(tmp_path) / "host.json").read_text())
    assert host["workload_folder"] == str(tmp_path)


@pytest.mark.parametrize("verb", ["check", "run"])
def test_the_executor_refuses_it_before_anything_starts(tmp_path, capsys, verb):
    write_model(tmp_path / "model")
    (tmp_path / "fake.yaml").write_text(EXPERIMENT)
    out = ["--out", str(tmp_path / "run")] if verb == "run" else []
    sets = [
        "--set",
        f"{ROUTER}={CLAIRVOYANT}",
        "--set",
        "heterogeneous_rollout.scheduling.max_queue_length=2",
    ]
    assert executor_main([verb, str(tmp_path / "fake.yaml"), *sets, *out]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert f"policy {CLAIRVOYANT} cannot run here: it asks for foresight" in line
    assert line.endswith("choose another policy")
    assert not (tmp_path / "run").exists()


def test_the_list_marks_what_only_the_simulator_runs(capsys, monkeypatch):
    known = BUILT_IN["routing", "load_balance"]
    prophet = dataclasses.replace(known, kind="prophet", asks=frozenset({"costs", "foresight"}))
    frugal = dataclasses.replace(known, kind="frugal", asks=frozenset({"costs"}))
    monkeypatch.setitem(BUILT_IN, ("routing", "prophet"), prophet)
    monkeypatch.setitem(BUILT_IN, ("routing", "frugal"), frugal)
    assert main(["list", "policies"]) == 0
    lines = {line.split()[1]: line for line in capsys.readouterr().out.splitlines() if line.strip()}
    assert lines["prophet"].endswith("(simulator only)")
    assert "simulator only" not in lines["frugal"]
