"""A run that is started from Python gives another interpreter only Libra and the user's folders."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import executor
from executor.engines.command import EngineSpec, engine_command
from executor.trainer.processes import rank_environment
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core.errors import UserError
from libra.job.runnable.vllm import Installed
from libra.system.import_paths import callers_variables
from tests.support.other_pythons import NEWEST, OLDEST, ROOT, python_of, with_libra
from tests.unit.executor.tasks.agents.test_agents import train

FINDS = """
import importlib.util, json, sys, libra
print(json.dumps({name: getattr(importlib.util.find_spec(name), "origin", None) for name in sys.argv[1:]}))
"""
AGENT = """
import sys
from urllib.request import Request, urlopen

import early, late

def run(row, base_url, api_key):
    body = b'{"model": "any", "messages": [{"role": "user", "content": "Hi"}]}'
    headers = {"Authorization": f"Bearer {api_key}", "Content-Type": "application/json"}
    urlopen(Request(f"{base_url}/chat/completions", body, headers)).read()
    return sys.version_info.minor + 100 * any("borrowed" in each for each in sys.path)
"""


@pytest.fixture
def as_in_a_run(tmp_path, monkeypatch):
    """Set the variables that `executor.run` gives its driver, for a caller with three folders of its own."""
    for file in ("first/early.py", "borrowed/site-packages/built.py", "last/late.py", "last/tokenize.py"):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).touch()
    first, borrowed, last = (str(tmp_path / name) for name in ("first", "borrowed/site-packages", "last"))
    monkeypatch.setattr(sys, "path", [first, *sys.path, borrowed, last])
    for name, value in callers_variables().items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)


def found_by(python, variables):
    """Return the file from which a child process would import each of a few modules."""
    command = [python, "-c", FINDS, *["libra", "early", "built", "late", "tokenize", "numpy"]]
    return json.loads(
        subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, check=True).stdout
    )


def of_engine(python):
    spec = EngineSpec(model_path="model", tp=1, port=1, max_model_len=64)
    return engine_command(Installed("vllm", "0.32.0"), EnginesConfig(python=python), EngineConfig(), spec).env


def of_rank(python):
    return rank_environment(0, 0, False, python)


@pytest.mark.installs
@pytest.mark.usefixtures("as_in_a_run")
@pytest.mark.parametrize(("version", "variables_of"), [(OLDEST, of_engine), (NEWEST, of_rank)])
def test_engines_and_ranks_find_libra_the_users_modules_and_their_own_packages(
    tmp_path, version, variables_of
):
    python = python_of(version)
    found = found_by(python, variables_of(python))
    assert found["libra"] == str(ROOT / "libra/__init__.py")
    assert (found["early"], found["late"]) == (f"{tmp_path}/first/early.py", f"{tmp_path}/last/late.py")
    assert found["built"] is None
    assert all(Path(found[name]).is_relative_to(Path(python).parents[1]) for name in ("tokenize", "numpy"))


@pytest.mark.usefixtures("as_in_a_run")
def test_the_same_interpreter_finds_what_the_caller_finds(tmp_path):
    found = found_by(sys.executable, of_rank(sys.executable))
    assert found["built"] == f"{tmp_path}/borrowed/site-packages/built.py"
    assert found["late"] == f"{tmp_path}/last/late.py"
    assert [found[name] for name in ("tokenize", "numpy")] == [
        sys.modules[name].__file__ for name in ("tokenize", "numpy")
    ]


@pytest.mark.installs
@pytest.mark.usefixtures("as_in_a_run")
def test_a_program_that_a_reward_or_a_prologue_starts_keeps_its_own_library():
    python = python_of(OLDEST)
    found = found_by(python, {})
    assert all(Path(found[name]).is_relative_to(Path(python).parents[1]) for name in ("tokenize", "numpy"))


@pytest.mark.installs
@pytest.mark.usefixtures("as_in_a_run")
@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_an_agent_runs_on_its_own_interpreter(tmp_path, version):
    (tmp_path / "my_agent.py").write_text(AGENT)
    run = train(tmp_path, ["any"], function="my_agent.py:run", interpreter_path=python_of(version))
    assert [each.reward for each in run.trainer.batches[1].samples] == [int(version[2:])] * 2


@pytest.mark.installs
def test_a_python_without_a_build_of_vllm_is_told_how_to_name_another(tmp_path):
    code = "import executor; executor.run('train/lookup_cpu')"
    done = subprocess.run(
        [python_of(NEWEST), "-c", code], cwd=tmp_path, env=with_libra(), capture_output=True, text=True
    )
    line = done.stderr.splitlines()[-1]
    assert f"is Python {NEWEST}, for which vLLM has no build" in line
    assert line.endswith("name that interpreter in executor.engines.python and executor.trainer_python")


def test_the_driver_of_a_call_gets_no_folder_of_this_python(tmp_path, monkeypatch):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\necho "$PYTHONPATH" >{tmp_path}/path\n')
    python.chmod(0o755)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UserError, match="does not run"):
        executor.run("train/lookup_cpu", set={"executor.engines.python": str(python)}, out=tmp_path / "run")
    folders = (tmp_path / "path").read_text().strip().split(os.pathsep)
    assert folders[:2] == [str(ROOT), str(tmp_path)]
    own = (Path(os.__file__).parent, Path(pytest.__file__).parents[1])
    assert set(own).isdisjoint(map(Path, folders))
