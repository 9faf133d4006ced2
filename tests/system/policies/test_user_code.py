"""Every role takes its code from a file beside the experiment, wherever the command is started."""

import os
import shutil
import subprocess
import sys

import pytest

import sim
from executor.tasks.environments.registry import find_environment
from libra.core.errors import UserError
from libra.usercode.loading import load_module
from tests.support.fake_run import run_fake
from tests.system.project.test_contributing import ADMISSION, ENVIRONMENT, PLANNER, ROOT, ROUTER
from tests.system.tiny import write_experiment

SCHEDULER = "heterogeneous_rollout.scheduling"


@pytest.fixture(autouse=True)
def own_imports(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(sys.modules)
    yield
    for name in sys.modules.keys() - before:
        if str(getattr(sys.modules[name], "__file__", "")).startswith(str(tmp_path)):
            del sys.modules[name]


def with_files(folder, **changes):
    """Write an experiment whose three policies are files of one name in different folders."""
    for role, text in {"router": ROUTER, "admission": ADMISSION, "planner": PLANNER}.items():
        (folder / role).mkdir(parents=True)
        (folder / role / "mine.py").write_text(text)
    named = {
        SCHEDULER: {"scheduler_type": "router/mine.py:Together"},
        "policies.admission": {"kind": "admission/mine.py:SlowStart"},
        "policies.planning": {"kind": "planner/mine.py:Widen"},
    }
    return write_experiment(folder, named | changes)


def command(folder, *words):
    return subprocess.run(
        [sys.executable, "-m", "sim", *map(str, words)],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )


def test_policies_from_files_are_swept_in_workers_and_replay_elsewhere(tmp_path):
    experiment = with_files(tmp_path / "my job", sweep={"seeds": 2})
    done = command(
        tmp_path, "sweep", experiment.relative_to(tmp_path), "--jobs", 2, "--out", "out", "--no-report"
    )
    assert done.returncode == 0, done.stderr
    replayed = command(tmp_path / "out", "replay", ".")
    assert replayed.returncode == 0, replayed.stdout + replayed.stderr
    assert "all actions equal" in replayed.stdout


def test_a_file_and_a_module_give_the_same_run(tmp_path, monkeypatch):
    (tmp_path / "my-router.py").write_text(ROUTER)
    (tmp_path / "my_router.py").write_text(ROUTER)
    monkeypatch.chdir(tmp_path)
    experiment = write_experiment(tmp_path / "job")
    from_file = sim.run(experiment, policy="my-router.py:Together")
    assert from_file.turns.equals(sim.run(experiment, policy="my_router:Together").turns)
    assert not from_file.turns.equals(sim.run(experiment, policy="round_robin").turns)


def test_a_file_inside_a_stored_run_needs_trust(tmp_path):
    (tmp_path / "mine.py").write_text(ROUTER)
    experiment = write_experiment(tmp_path, {SCHEDULER: {"scheduler_type": "mine.py:Together"}})
    sim.run(experiment, out=tmp_path / "run")
    shutil.move(tmp_path / "mine.py", tmp_path / "run")
    (tmp_path / "mine.py").symlink_to(tmp_path / "run/mine.py")
    with pytest.raises(UserError, match="--trust-code"):
        sim.replay(tmp_path / "run")


def test_a_real_run_takes_its_environment_and_router_from_files(tmp_path):
    (tmp_path / "guess.py").write_text(ENVIRONMENT)
    (tmp_path / "together.py").write_text(ROUTER)
    run = run_fake(
        tmp_path,
        f'workload.environment={{kind: "{tmp_path}/guess.py:Guess", max_turns: 2}}',
        f'{SCHEDULER}={{scheduler_type: "{tmp_path}/together.py:Together"}}',
        "total_steps=2",
    )
    assert len(run.steps) == 2


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        (None, r"mine.py:Mine: no such file; give its path relative to the experiment file"),
        ("", r"mine.py has no class Mine"),
        ("\nimport no_such_module", r"failed with ModuleNotFoundError: .*mine.py:2\)"),
    ],
)
def test_a_bad_file_is_named_alike_for_policies_and_environments(tmp_path, monkeypatch, text, complaint):
    if text is not None:
        (tmp_path / "mine.py").write_text(text)
    with pytest.raises(UserError, match=rf"tiny.yaml:\d+: .*{complaint}"):
        sim.run(write_experiment(tmp_path, {SCHEDULER: {"scheduler_type": "mine.py:Mine"}}))
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserError, match=complaint):
        find_environment({"kind": "mine.py:Mine"})


def test_a_file_runs_once_and_imports_its_neighbour_and_the_module_whose_name_it_has(tmp_path):
    (tmp_path / "neighbour.py").write_text("VALUE = 3")
    (tmp_path / "json.py").write_text("import json, neighbour\nTEXT = json.dumps([neighbour.VALUE])")
    module = load_module(str(tmp_path / "json.py"))
    assert module.TEXT == "[3]"
    assert load_module(str(tmp_path / "json.py")) is module is not sys.modules["json"]
