"""A policy goes from a cell of a real Jupyter kernel through a Slurm sweep to real vLLM and Megatron."""

import json
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import nbformat
import pytest
import yaml

from libra.policies.base import STATE_FILE, load_states
from sim.validation.replay import replay
from tests.real.slurm.hosts import LOGIN
from tests.support.slurm import ROOT, until
from tests.support.slurm_runs import SlurmRun
from tests.system.tiny import write_experiment

pytestmark = [pytest.mark.real, pytest.mark.timeout(3000), pytest.mark.filterwarnings("default")]

POLICY = """
from dataclasses import dataclass
from libra.api import Placement, RunStarted, TrainStepFinished

@dataclass(frozen=True)
class Config:
    reason: str = "least loaded"

class Counting:
    def __init__(self, config: Config, rng):
        self.config, self.placement, self.seen = config, Placement(self.choose), []

    def on_event(self, now, event, view):
        if isinstance(event, (RunStarted, TrainStepFinished)):
            self.seen.append(f"{type(event).__name__} {view.trainer.version}")
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        least = view.least_resident()
        return least and (least[0], self.config.reason)

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]
"""
USERS_CODE = """
import executor, sim
sweep = sim.sweep("job.yaml", ["least_connections", Counting], seeds=2, backend="slurm")
real = executor.run("job.yaml", Counting, backend="slurm")
sim.compare(sweep.run({"policy": "Counting"}), real).to_csv("compared.csv")
real.plot_steps()
assert real.report().is_file()
"""
HANDLES = """
import executor, sim
held = {"kind": "slurm", "options": ["--hold"]}
jobs = [
    sim.sweep("job.yaml", [Counting], seeds=2, out="sweep", backend=held, wait=False),
    executor.run("job.yaml", Counting, out="run", backend=held, wait=False),
]
for job in (sim.reopen("sweep"), executor.reopen(jobs[1].job_id)):
    print(job.status)
    try:
        job.wait(timeout_s=0.1)
    except TimeoutError:
        job.cancel()
print(jobs[1].wait().status)
sim.sweep("job.yaml", [Counting], seeds=2, out="sweep", backend="slurm", jobs=1, wait=False)
print(jobs[0].wait().frame["status"].tolist(), jobs[0].status)
"""
STEPS = 12
ON_THE_LAPTOP = """
import os, shutil, sim
os.makedirs("laptop")
sim.sweep("job.yaml", [Counting], seeds=1, set={"total_steps": 2}, out="laptop/sweep")
shutil.copytree("laptop/sweep", "cluster/sweep")
shutil.rmtree("laptop")
"""
ON_THE_CLUSTER = """
import executor, sim
real = executor.run(sim.reopen("cluster/sweep").job_file("Counting"), out="cluster/run", backend="slurm")
print(len(real.train_steps), "Counting" in set(real.decisions["policy"]))
"""
MOVED_AGAIN = """
import executor, shutil, sim
shutil.move("cluster", "elsewhere")
job = sim.reopen("elsewhere/sweep").job_file("Counting")
real = executor.run(job, set={"total_steps": 3}, out="elsewhere/run", backend="slurm")
print(real.train_steps["version"].tolist())
"""


@pytest.fixture
def kernel(hosts, model):
    """Runs cells in a new kernel on the login host, and returns the outputs of the last."""
    job = {
        "base_config": str(ROOT / "experiments/executor_cipher_cpu.yaml"),
        "name": "mine",
        "cluster": {"num_nodes": 2, "gpus_per_node": 1},
        **{"train_gpus": 1, "total_steps": STEPS, "batch_size": 32, "n_samples": 8},
        "max_concurrent_rollouts": 32,
        "heterogeneous_rollout.instances": [{"tp": 1}],
        "workload.simulated": {"kind": "turns", "path": "turns.csv", "repeat": 400},
        "executor.model_path": str(model),
        "executor.checkpoint.interval_steps": 2,
        "executor.trainer.grpo.max_empty_batches": 1000,
        "executor.engines.startup_timeout_s": 900,
    }
    (hosts.shared / "job.yaml").write_text(yaml.safe_dump(job))
    (hosts.shared / "turns.csv").write_text("trajectory_id,turn,prompt_tokens,output_tokens\na,0,20,8\n")

    def run(*cells):
        path = hosts.shared / "cells.ipynb"
        path.write_text(
            json.dumps(nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, cells))))
        )
        words = ["-c", "from nbclient.cli import main; main()", "--inplace", "--allow-errors", path]
        done = hosts.run(LOGIN, sys.executable, *words, cwd=hosts.shared, PYTHONPATH=str(ROOT))
        assert done.returncode == 0, done.stderr
        return json.loads(path.read_text())["cells"][-1]["outputs"]

    return run


def errors(outputs):
    return [each["evalue"] for each in outputs if each["output_type"] == "error"]


def test_submitted_jobs_can_be_reopened_cancelled_and_waited_for(kernel):
    lines = printed(kernel(POLICY, HANDLES))
    assert lines[-5:-3] == ["queued", "queued"]
    assert lines[-3].endswith("is cancelled")
    assert lines[-2:] == ["stopped", "['finished', 'finished'] done"]


def printed(outputs):
    assert errors(outputs) == []
    return "".join("".join(each["text"]) for each in outputs if each.get("name") == "stdout").splitlines()


def test_an_arm_of_a_copied_sweep_trains_and_its_run_resumes_after_another_move(kernel):
    assert errors(kernel(POLICY, ON_THE_LAPTOP)) == []
    assert printed(kernel(ON_THE_CLUSTER))[-1] == "2 True"
    assert printed(kernel(MOVED_AGAIN))[-1] == "[3]"


def test_a_class_from_a_cell_is_swept_trained_killed_and_resumed_with_its_state(hosts, kernel):
    assert len(USERS_CODE.strip().splitlines()) <= 10
    run = SlurmRun(hosts, hosts.shared / "runs/mine-real")
    with ThreadPoolExecutor() as pool:
        first = pool.submit(kernel, POLICY, USERS_CODE)
        until(lambda: first.done() or any(run.out.glob("checkpoints/step-*")), 1500.0)
        assert not first.done(), first.result()
        hosts.signal(run.state.host, run.state.pid, signal.SIGKILL)
        (error,) = errors(first.result())
    assert "was killed" in error

    outputs = kernel(POLICY, USERS_CODE)
    assert errors(outputs) == []
    assert any("image/png" in each.get("data", {}) for each in outputs)
    assert "b was resumed" in str(outputs)
    assert "without its state" not in str(outputs)
    assert "source code" not in str(outputs)  # The second kernel's class has the hash of the first's.
    assert [row["version"] for row in run.steps()] == list(range(1, STEPS + 1))

    exec(POLICY, cell := {"__name__": __name__})
    policy = cell["Counting"](cell["Config"](), None)
    state = run.out / f"checkpoints/step-{STEPS:06d}" / STATE_FILE
    load_states({"routing": policy}, state.read_bytes(), state)
    assert policy.seen[:2] == ["RunStarted 0", "TrainStepFinished 1"]  # Only the killed process saw these.
    assert sum(each.startswith("RunStarted") for each in policy.seen) == 2
    assert f"TrainStepFinished {STEPS - 1}" in policy.seen
    assert replay(run.out, trust_code=True).difference == ""
    compared = {
        row.split(",")[0]: row.split(",")[2:4]
        for row in (hosts.shared / "compared.csv").read_text().split("\n")
    }
    assert all(float(each) > 0 for each in compared["output_tokens_per_s"])


def test_a_search_runs_a_cells_class_on_slurm(hosts, kernel):
    write_experiment(hosts.shared / "tiny")
    search = "sim.search('tiny/tiny.yaml', Counting, candidates=2, seeds=1, choices=False, jobs=1, backend='slurm')"
    outputs = kernel(POLICY, f"import sim\nprint({search}.job.read_text())")
    assert errors(outputs) == []
    assert ".pickle:Counting" in str(outputs)
    assert list(hosts.shared.glob("runs/tiny-search/trials/slurm/*/0.log"))
