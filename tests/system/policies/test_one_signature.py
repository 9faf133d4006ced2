"""Simulations, searches and real runs take policies in the same way, and refuse bad ones before anything starts."""

import inspect
import json
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

import executor
import sim
from executor.api import train as _train
from executor.cli.resuming import check_folder
from libra.config.document import load_document
from libra.config.unchecked import value_at
from libra.core.errors import ResultWarning, UserError
from libra.policies.registry import find_policy
from libra.system.slurm import commands
from sim.sweeps.workers import slurm_array
from tests.support import fake_run
from tests.system.policies import test_own_policies
from tests.system.policies.test_own_policies import CELL, ROOT

experiment, modules, notebook = (
    test_own_policies.experiment,
    test_own_policies.modules,
    test_own_policies.notebook,
)

TRAINING = """
from libra.policies.train_loop import TrainLoop

class Loop(TrainLoop):
    pass
"""
LOCKED = CELL.replace("self.k = config.k", "self.k = config.k + LOCK.locked()") + (
    "\nimport threading\nLOCK = threading.Lock()"
)
SECTIONS = {
    "policy": "heterogeneous_rollout.scheduling.scheduler_type",
    "admission": "policies.admission.kind",
    "planner": "policies.planning.kind",
    "training": "policies.training.kind",
}
ROWS = [{"prompt": "Say 1."}]


@pytest.fixture
def commands_run(monkeypatch):
    """The command lines that would have started a real run."""
    found = []
    monkeypatch.setattr(_train, "_run", lambda argv, root: found.append(argv))
    monkeypatch.setattr(commands, "is_here", lambda: True)
    return found


def test_every_call_has_the_same_arguments_for_policies():
    for call in (sim.run, sim.search, executor.run, executor.train):
        assert {*SECTIONS, "config", "set", "out", "fresh"} <= set(inspect.signature(call).parameters)


def test_a_training_policy_from_a_cell_is_run_and_swept(experiment, notebook):
    loop = notebook(TRAINING).Loop
    assert sim.run(experiment, training=loop).record.config["policies"]["training"]["kind"] == "__main__:Loop"
    sweep = sim.sweep(experiment, trainings=[None, loop])
    assert sweep.frame[["training", "status"]].to_numpy().tolist() == [
        ["default", "finished"],
        ["Loop", "finished"],
    ]
    assert sweep.wait().status == "done"


@pytest.mark.parametrize("call", ["run", "train"])
def test_a_real_job_gets_the_classes_of_a_cell_as_files(
    experiment, notebook, commands_run, monkeypatch, call
):
    cell = notebook(CELL + TRAINING)
    monkeypatch.setenv("SCHEDULER_TYPE", "cmlfq")
    given = {
        "policy": (cell.Mine, {"k": 1}),
        "admission": cell.Gate,
        "planner": cell.Merge,
        "training": cell.Loop,
    }
    options = {**given, "out": "run", "backend": {"kind": "slurm", "partition": "gpu"}, "wait": False}
    run = (
        executor.run(experiment, **options) if call == "run" else executor.train("a/b", ROWS, len, **options)
    )
    document = load_document(run.job)
    for role, key in zip(("routing", "admission", "planning", "training"), SECTIONS.values(), strict=True):
        assert find_policy(role, value_at(document, key)).policy.__name__ in ("Mine", "Gate", "Merge", "Loop")
    assert value_at(document, "heterogeneous_rollout.scheduling.k") == 1
    assert value_at(document, "slurm.partition") == "gpu"
    (argv,) = commands_run
    assert argv[:3] == ["env", "-u", "SCHEDULER_TYPE"]  # It would replace the router.
    assert argv[-4:] == ["submit", str(run.job), "--out", str(run.folder)]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            {"policy": "Gate"},
            "policy=: Gate uses Admission like an admission policy, .* give it as admission=",
        ),
        ({"admission": "Mine"}, "admission=: Mine uses Placement like a router, .* give it as policy="),
        (
            {"planner": "Loop"},
            "planner=: Loop uses TrainLoop like a training policy, .* give it as training=",
        ),
        ({"training": "Merge"}, "Merge.* is a planner.* planner="),
        (
            {"policy": "kv_aware"},
            "policy=: kv_aware is an admission policy, not a router; give it as admission=",
        ),
        ({"training": "round_robin"}, "round_robin is a router, not a training policy; give it as policy="),
    ],
)
@pytest.mark.parametrize("call", [sim.run, sim.search, executor.run])
def test_a_policy_in_the_wrong_role_is_refused(experiment, notebook, commands_run, call, arguments, message):
    cell = notebook(CELL + TRAINING)
    with pytest.raises(UserError, match=message):
        call(experiment, **{key: getattr(cell, name, name) for key, name in arguments.items()}, out="out")
    assert not list(Path().glob("out*"))


@pytest.mark.parametrize(
    "call",
    [
        lambda file, policy: sim.sweep(file, [policy], backend="slurm", out="out"),
        lambda file, policy: sim.sweep(file, [policy], backend="ray", out="out"),
        lambda file, policy: sim.search(file, policy, out="out"),
        lambda file, policy: executor.run(file, policy, out="out"),
        lambda file, policy: executor.train("a/b", ROWS, len, policy=policy, out="out"),
    ],
)
def test_a_class_that_cannot_be_pickled_is_refused(experiment, notebook, call):
    with pytest.raises(
        UserError, match=r"Mine: cannot be pickled .*lock.*; create that object in the constructor"
    ):
        call(experiment, notebook(LOCKED).Mine)
    assert not list(Path().glob("out*"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"backend": "slurm"}, "backend='slurm': there is no sbatch here; start on a login node"),
        ({"backend": "k8s"}, "backend='k8s': give one of 'local', 'slurm'"),
        ({"backend": {"kind": "local", "jobs": 2}}, "backend=: local has no setting jobs"),
        ({"wait": False}, "wait=False: .* use backend='slurm'"),
    ],
)
@pytest.mark.parametrize("call", [sim.sweep, executor.run])
def test_a_backend_that_cannot_be_used_is_refused(experiment, monkeypatch, call, arguments, message):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(UserError, match=message):
        call(experiment, out="out", **arguments)
    assert not list(Path().glob("out*"))


def test_a_cells_class_and_the_module_that_it_uses_reach_another_machine(
    experiment, notebook, modules, tmp_path
):
    """The element of a job array runs elsewhere, where the notebook's module is not loaded."""
    modules(helper="def least(ids):\n    return min(ids)\n")
    policy = notebook(
        "from helper import least\n" + CELL.replace("from __future__", "#").replace("min(", "least(")
    ).Mine
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slurm_array, "is_here", lambda: True)
        patch.setattr(slurm_array, "ask", lambda argv: "")
        patch.setattr(slurm_array.script, "check", lambda *_: None)
        patch.setattr(slurm_array.script, "submit", lambda _: "7")
        sweep = sim.sweep(experiment, [policy], backend={"kind": "slurm", "partition": "cpu"}, wait=False)
        assert (sweep.directory, sweep.status) == (Path("runs/tiny"), "incomplete")
        with pytest.raises(UserError, match=r"every cell failed.* never started"):
            sweep.wait()
        (folder,) = (tmp_path / "runs/tiny/slurm").iterdir()
        assert "--partition=cpu" in (folder / "job.sbatch").read_text()
        env = {"SLURM_ARRAY_TASK_ID": "0", "PYTHONPATH": str(ROOT)}
        subprocess.run(
            [sys.executable, "-m", "sim.sweeps.workers.element", folder], env=env, cwd=tmp_path, check=True
        )
        assert sim.reopen("runs/tiny").wait().status == "done"
        here = sim.run(experiment, policy)
        assert sweep.wait().run().summary.equals(here.summary)


def test_a_search_keeps_the_given_policies_and_its_winner_runs_in_another_process(
    experiment, notebook, tmp_path
):
    cell = notebook(CELL.replace("% 2", "% 1") + TRAINING)
    found = sim.search(
        experiment, cell.Mine, admission=cell.Gate, candidates=2, seeds=2, static=True, choices=False
    )
    assert found.ranking.index[0] == found.winner
    assert len(found.confirmation["winner_tokens_per_s"]) == 2
    words = ["-m", "sim", "run", found.job, "--out", "again"]
    subprocess.run([sys.executable, *words], env={"PYTHONPATH": str(ROOT)}, check=True, capture_output=True)
    document = json.loads((tmp_path / "again/manifest.json").read_text())["config"]
    assert document["heterogeneous_rollout"]["scheduling"]["scheduler_type"].endswith(".pickle:Mine")
    assert document["policies"]["admission"]["kind"].endswith(".pickle:Gate")
    with pytest.raises(UserError, match=r"^candidates=0: must be at least 1"):
        sim.search(experiment, candidates=0)


def test_a_real_run_has_the_tables_and_plots_of_a_simulated_one(experiment, tmp_path):
    simulated = sim.run(experiment)
    fake_run.run_fake(tmp_path)
    real = executor.reopen(tmp_path / "run")
    for table in ("turns", "trajectories", "train_steps", "replicas", "plans"):
        assert list(getattr(real, table)) == list(getattr(simulated, table))
    for plot in (name for name in dir(simulated) if name.startswith("plot_")):
        assert getattr(real, plot)().axes
    assert sim.compare(simulated, real).loc["num_train_steps", ["a", "b"]].tolist() == [2, 3]
    assert sim.replay(real).difference == ""

    fake_run.run_fake(tmp_path, "total_steps=5")
    assert [len(each.train_steps) for each in real.attempts] == [3, 2]
    with pytest.warns(ResultWarning, match="b was resumed, so its metrics cover only the steps after step 3"):
        sim.compare(simulated, real)


def test_a_finished_run_is_not_returned_for_an_edited_class(experiment, notebook, tmp_path, monkeypatch):
    def run_here(argv, root):
        sets = [f"{SECTIONS['admission']}={value_at(load_document(Path(argv[-3])), SECTIONS['admission'])}"]
        check_folder(fake_run.plan_of(tmp_path, *sets), root, fresh=False)
        fake_run.run_fake(tmp_path, *sets)

    monkeypatch.setattr(_train, "_run", run_here)
    for _ in range(2):
        assert len(executor.run(experiment, admission=notebook(CELL).Gate, out="run").attempts) == 1
    edited = notebook(
        CELL.replace("super().__init__(config, rng)", "super().__init__(config, rng); self.k = 1")
    )
    with pytest.raises(
        UserError, match=r"finished, with another version of the admission policy; .* fresh=True"
    ):
        executor.run(experiment, admission=edited.Gate, out="run")


def test_a_cluster_that_does_not_answer_is_named_with_the_command_that_tells_why(
    experiment, tmp_path, monkeypatch
):
    for name in ("sbatch", "scontrol"):
        (tmp_path / name).write_text("#!/bin/sh\necho Unable to contact slurm controller >&2; exit 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(UserError, match=r"Unable to contact slurm controller; .* `scontrol ping` tells$"):
        sim.sweep(experiment, backend="slurm", out="out")
    assert not Path("out").exists()
    ray = mock.Mock(**{"init.side_effect": ConnectionError("Could not find any running Ray instance.")})
    ray.is_initialized.return_value = False
    monkeypatch.setitem(sys.modules, "ray", ray)
    with pytest.raises(UserError, match=r"^backend='ray' auto: Could not find .* `ray status`$"):
        sim.sweep(experiment, backend="ray", out="out")
    ray.remote.assert_not_called()
