"""Libra leaves the user's program as it was, and its calls go where functions go."""

import json
import pickle
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pandas as pd
import pytest

import executor
import sim
from libra.api import Placement, ReplicaStatus
from tests.support.study import JOB

ROOT = Path(__file__).parents[3]


def run_script(text, folder, *arguments):
    (folder / "script.py").write_text(text)
    command = [sys.executable, *(arguments or ["script.py"])]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


def test_after_a_sweep_the_program_can_still_choose_how_processes_start(tmp_path):
    script = f"""
import multiprocessing, sim
for jobs in (1, 2):
    sim.sweep({JOB!r}, seeds=2, jobs=jobs, record="summary")
    assert multiprocessing.get_start_method(allow_none=True) is None, jobs
multiprocessing.set_start_method("spawn")
"""
    done = run_script(script, tmp_path)
    assert done.returncode == 0, done.stderr


def test_only_one_module_imports_tqdm_whose_lock_would_fix_the_start_method():
    sources = [file for package in ("libra", "sim", "executor") for file in (ROOT / package).rglob("*.py")]
    assert [file.name for file in sources if "from tqdm" in file.read_text()] == ["progress_bar.py"]


@pytest.mark.parametrize("package", [sim, executor])
def test_every_documented_call_can_be_pickled(package):
    for name in package.__all__:
        call = getattr(package, name)
        assert pickle.loads(pickle.dumps(call)) is call


def test_an_explained_error_keeps_the_errors_before_it(tmp_path):
    script = """
from libra.api import UserError
try:
    try:
        {}["job"]
    except KeyError as error:
        raise OSError("no settings") from error
except OSError:
    raise UserError("explained")
"""
    lines = [line for line in run_script(script, tmp_path).stderr.splitlines() if line[:1].isalpha()]
    assert [line.split()[0] for line in lines if "Traceback" not in line] == [
        "KeyError:", "The", "OSError:", "During", "UserError:"
    ]  # fmt: skip


def test_a_users_folder_of_benchmarks_is_not_hidden_and_ours_stay(tmp_path):
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks" / "latency.py").write_text("import benchmarks.speed.cases; print('mine')")
    assert run_script("", tmp_path, "-m", "benchmarks.latency").stdout == "mine\n"


@dataclass(frozen=True)
class Config:
    table_path: str = ""


class FromTable:
    def __init__(self, config: Config, rng):
        self.count = int(pd.read_parquet(config.table_path)["replicas"][0])
        self.placement = Placement(self.choose)

    def choose(self, trajectory, view):
        is_ready = all(replica.status is ReplicaStatus.READY for replica in view.replicas.values())
        return (trajectory.trajectory_id % self.count, "table") if is_ready else None

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)


def test_a_file_that_a_setting_names_is_an_input_although_native_code_reads_it(tmp_path, capsys):
    table = tmp_path / "lookup.parquet"

    def makespan_s(out):
        arms = {"mine": (FromTable, {"table_path": str(table)})}
        sweep = sim.sweep(JOB, arms, seeds=1, out=tmp_path / out, record="summary")
        return sweep.run().summary["makespan_s"]

    pd.DataFrame({"replicas": [1]}).to_parquet(table)
    first = makespan_s("sweep")
    (host,) = (tmp_path / "sweep").glob("cells/*/host.json")
    assert str(table) in json.loads(host.read_text())["files"]
    pd.DataFrame({"replicas": [4]}).to_parquet(table)
    assert makespan_s("sweep") == makespan_s("fresh") != first
    assert "cannot know all inputs of a policy" in capsys.readouterr().err
