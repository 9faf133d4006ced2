"""A user's own sim.py or executor.py never runs in Libra's place."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.policies.test_own_policies import CELL, ROOT
from tests.system.tiny import write_experiment


@pytest.fixture
def folder(tmp_path):
    for name in ("sim.py", "executor.py"):
        (tmp_path / name).write_text("from pathlib import Path\nPath('it_ran').touch()\n")
    (tmp_path / "mine.py").write_text(CELL)
    write_experiment(tmp_path, {"heterogeneous_rollout.scheduling.scheduler_type": "mine:Mine"})
    yield tmp_path
    assert not (tmp_path / "it_ran").exists()


def run(folder, *words):
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run([sys.executable, *words], cwd=folder, env=env, capture_output=True, text=True)


def test_a_sweep_and_its_workers_find_libra_and_the_users_policy(folder):
    done = run(
        folder, "-m", "libra", "sweep", "tiny.yaml", "--set", "sweep.seeds=2", "--jobs", "2", "--no-report"
    )
    assert done.returncode == 0, done.stderr


def test_the_executors_command_finds_libra_and_the_users_policy(folder):
    policy = "heterogeneous_rollout.scheduling={scheduler_type: 'mine:Mine', k: many}"
    done = run(folder, "-m", "libra", "executor", "check", "executor_cipher_cpu", "--set", policy)
    assert done.returncode == 2
    assert "scheduling.k" in done.stderr


def test_a_script_from_elsewhere_starts_libras_executor(folder):
    (folder / "scripts").mkdir()
    call = "executor.run('executor_cipher_cpu', set={'executor.model_path': '/absent'}, out='run')"
    (folder / "scripts/train.py").write_text(f"import executor\n{call}\n")
    assert "UserError: model /absent: no such folder" in run(folder, "scripts/train.py").stderr


def test_every_module_is_started_through_the_one_function():
    files = (path for package in ("libra", "sim", "executor") for path in (ROOT / package).rglob("*.py"))
    starts = [path for path in files if re.search(r'(?<!"-P"), "-m", ', path.read_text())]
    assert [Path(each).name for each in starts] == ["shadowing.py"]
