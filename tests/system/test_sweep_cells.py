"""A cell of a sweep goes to the executor as it was simulated."""

import argparse
import shlex

import pytest

from executor.cli.loading import load
from executor.cli.main import main
from executor.engines.command import Installed
from libra.config.document import load_document
from sim.sweeps.grid import expand
from tests.support.full_size import write_full_model
from tests.system.tiny import write_experiment

AXES = {
    "description": ["a/b, c", "d"],
    "setup": {
        "plain": {},
        "kv": {"policies.admission": {"kind": "kv_aware"}, "workload.simulated.path": "other.csv"},
    },
}


@pytest.fixture
def file(tmp_path):
    job = {
        "workload": {"kind": "environment", "simulated": {"kind": "turns", "path": "turns.csv"}},
        "executor": {"model_path": str(write_full_model(tmp_path, "Qwen3-8B"))},
        "sweep": {"seeds": 2, "axes": AXES},
    }
    return write_experiment(tmp_path, job)


def loaded(file, cell, *sets):
    return load(argparse.Namespace(experiment=file, sets=sets, launcher=None, cell=cell))


def test_every_cell_is_the_experiment_that_was_simulated(file, capsys):
    for cell in expand(load_document(file)).cells:
        real, simulated = loaded(file, f"runs/tiny/cells/{cell.name}/"), cell.resolve()
        assert (real.experiment, real.policies) == (simulated.experiment, simulated.policies)
        assert real.workload_folder == file.parent
    assert "sweep" not in capsys.readouterr().err


def test_the_seed_is_optional_and_set_comes_last(file):
    real = loaded(file, "setup=kv,description=d", "description=mine")
    assert (real.experiment.seed, real.experiment.description) == (0, "mine")
    assert real.policies["admission"].entry.kind == "kv_aware"


def test_a_sweep_is_not_ignored_silently(file, capsys):
    assert main(["check", str(file), "--show-config"]) == 0
    assert "the sweep over description, setup is ignored" in capsys.readouterr().err
    assert main(["check", str(file), "--show-config", "--set", "sweep=null"]) == 0
    assert "sweep" not in capsys.readouterr().err


def test_the_batch_job_runs_the_cell(file, monkeypatch, capsys):
    monkeypatch.setattr("executor.startup.plan.find_vllm", lambda *_: Installed("vllm", "0.32.0"))
    cell = "setup=kv,description=d"
    assert main(["submit", str(file), "--dry-run", "--cell", cell, "--out", str(file.parent / "run")]) == 0
    assert shlex.join(["--cell", cell]) in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["tiny.yaml", "--cell", "setup=kv"], "one point of each axis, as in description=POINT,setup=POINT"),
        (["tiny.yaml", "--cell", "setup=kv,setup=plain,description=d"], "one point of each axis"),
        (["tiny.yaml", "--cell", ""], "one point of each axis"),
        (["tiny.yaml", "--cell", "setup=plan,description=d"], "not a point of setup; did you mean plain?"),
        (["tiny.yaml", "--cell", "setup=kv,description=d,seed=x"], "the seed must be a whole number"),
        (["executor_cipher_cpu", "--cell", "a=b"], "has no sweep.axes"),
        (["fleet/dual_cpu", "--cell", "a=b"], "is a fleet file"),
        (["cells/a=b,seed=0"], "name the sweep's file, with --cell a=b,seed=0"),
        (["cells/a=b,seed=0/manifest.json"], "name the sweep's file, with --cell a=b,seed=0"),
    ],
)
def test_a_bad_cell_is_one_line(file, monkeypatch, capsys, words, message):
    monkeypatch.chdir(file.parent)
    (file.parent / "cells/a=b,seed=0").mkdir(parents=True)
    assert main(["run", *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (file.parent / "runs").exists()
