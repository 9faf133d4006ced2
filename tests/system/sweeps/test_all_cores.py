"""Without `jobs`, a Python call uses all cores if that saves time, and works wherever one core does."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import sim
from sim.sweeps.execute import LocalProcesses
from sim.sweeps.workers import parallelism, processes
from tests.system.tiny import write_experiment

ROOT = Path(__file__).parents[3]
SCRIPT = """
import os, threading
from pathlib import Path
import sim
from libra.policies.routing.load_balance import LoadBalance, LoadBalanceConfig
from sim.sweeps.workers import parallelism, processes

processes.cpu_count = lambda: 2
parallelism._FIRST_START_S = parallelism._START_S = 0.0
print("started")

class Marking(LoadBalance):
    def __init__(self, config: LoadBalanceConfig, rng):
        super().__init__(config, rng)
        os.makedirs(f"{os.environ['MARKS']}/{os.getpid()}", exist_ok=True)

def uses_workers(marks):
    os.environ["MARKS"] = marks
    assert sim.sweep("tiny.yaml", [Marking], seeds=2).frame["status"].eq("finished").all()
    return os.listdir(marks) != [str(os.getpid())]

print(uses_workers("first"), uses_workers("second"))
Marking.lock = threading.Lock()
print(uses_workers("third"))
"""


@pytest.fixture
def handed_over(monkeypatch):
    """The number of simulations in each batch that went to the workers of 8 cores. None really starts."""
    counts = []

    class Counting(LocalProcesses):
        def map(self, output, cells):
            if self.jobs > 1 and cells:
                counts.append(len(cells))
            return LocalProcesses(1).map(output, cells)

    monkeypatch.setattr(processes, "cpu_count", lambda: 8)
    monkeypatch.setattr(parallelism, "LocalProcesses", Counting)
    monkeypatch.setattr(parallelism, "has_fork_server", lambda: False)
    return counts


def with_cells_of(monkeypatch, seconds):
    """Make each simulation in this process seem to take so long."""
    run_cell, now_s = parallelism.run_cell, [0.0]

    def timed(output, cell):
        now_s[0] += seconds
        return run_cell(output, cell)

    monkeypatch.setattr(parallelism, "run_cell", timed)
    monkeypatch.setattr(parallelism, "process_time", lambda: now_s[0])


@pytest.mark.parametrize(("seconds", "wanted"), [(0.2, []), (5.0, [3])])
def test_workers_take_over_once_the_simulations_prove_long(
    tmp_path, monkeypatch, handed_over, seconds, wanted
):
    with_cells_of(monkeypatch, seconds)
    sweep = sim.sweep(write_experiment(tmp_path), seeds=4)
    assert handed_over == wanted
    assert sweep.frame["status"].tolist() == ["finished"] * 4


def test_a_large_job_goes_to_workers_at_once(tmp_path, monkeypatch, handed_over):
    monkeypatch.setattr(parallelism, "_LEAST_TRAJECTORY_S", 1.0)
    sim.sweep(write_experiment(tmp_path), seeds=2)
    assert handed_over == [2]


def test_a_search_starts_workers_too(tmp_path, monkeypatch, handed_over):
    with_cells_of(monkeypatch, 5.0)
    sim.search(
        write_experiment(tmp_path), candidates=2, steps=1, seeds=2, choices=False, out=tmp_path / "out"
    )
    assert handed_over


def test_a_sweep_goes_on_where_workers_cannot_start(tmp_path, monkeypatch):
    def refused(*_, **__):
        raise OSError("AF_UNIX path too long")

    with_cells_of(monkeypatch, 5.0)
    monkeypatch.setattr(processes, "cpu_count", lambda: 8)
    monkeypatch.setattr("sim.sweeps.execute.worker_pool", refused)
    assert sim.sweep(write_experiment(tmp_path), seeds=3).frame["status"].tolist() == ["finished"] * 3


def test_a_script_needs_no_main_guard_and_keeps_a_policy_that_cannot_be_pickled(tmp_path):
    write_experiment(tmp_path)
    (tmp_path / "script.py").write_text(SCRIPT)
    variables = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    assert done.stdout.splitlines() == ["started", "True True", "False"], done.stderr
