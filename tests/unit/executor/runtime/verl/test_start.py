"""What stops a verl job before its engines start, and what Libra says at the start."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from benchmarks.verl_calls import VERL_SETTINGS
from executor.runtime.verl import Libra
from executor.runtime.verl._callback import HOOKS, TESTED_VERSIONS
from executor.runtime.verl._job import MANAGER_KEY
from executor.runtime.verl._record import job_file
from tests.support.verl_stand_in import FAULTY

ROOT = Path(__file__).resolve().parents[5]
ROLLOUT = "actor_rollout_ref.rollout"
COMPLETED = SimpleNamespace(status=SimpleNamespace(name="COMPLETED"))


@pytest.fixture(autouse=True)
def verl(monkeypatch, tmp_path):
    """verl's modules, and an OmegaConf for which a configuration is a dict by key path."""
    modules = {name: mock.Mock(__ray_actor_class__=None) for name in HOOKS}
    modules["verl.trainer.ppo.v1.agent_loop_tq"].AgentLoopWorkerTQ.__ray_actor_class__ = mock.Mock()
    conf = SimpleNamespace(create=dict, to_container=lambda value, resolve: value, select=dict.get)
    conf.update = lambda config, key, value, force_add: config.update({key: value})
    modules |= {"verl": SimpleNamespace(__version__="0.9.1"), "omegaconf": SimpleNamespace(OmegaConf=conf)}
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)
    monkeypatch.setattr("executor.runtime.verl._job.find_gpus", lambda: None)
    monkeypatch.chdir(tmp_path)
    return modules


def start(changed=None, **settings):
    callback, config = Libra(**{"out": "out", "hardware": "H100"} | settings), VERL_SETTINGS | (changed or {})
    callback.on_run_start(config=config, config_name="ppo_trainer")
    return callback, config


def refusal(capsys, changed=None, **settings):
    capsys.readouterr()
    with pytest.raises(SystemExit) as stopped:
        start(changed, **settings)
    (line,) = capsys.readouterr().err.splitlines()
    assert stopped.value.code == 2
    return line


@pytest.mark.parametrize(
    ("changed", "settings", "said"),
    [
        ({}, {"polcy": "srpt"}, "polcy: unknown key.*policy"),
        ({}, {"out": ""}, "out.* must name the folder"),
        ({}, {"timeout_s": 0}, "timeout_s.* must be above 0"),
        ({}, {"hardware": ""}, "hardware: is required.*H100"),
        ({}, {"hardware": "H1000"}, "H1000.*H100"),
        ({}, {"model": "./nothing"}, "model: .*nothing.*Qwen3-8B"),
        ({}, {"costs": "nothing.yaml"}, "nothing.yaml: there is no such file"),
        ({}, {"policy": "nothing.py:Mine"}, "no such file"),
        ({}, {"policy": "kv_aware"}, "is an admission policy, not a router"),
        ({}, {"policy": "oracle"}, "cannot run here"),
        (
            {},
            {"policy": "libra.methods.laminar:Laminar"},
            "uses LoadWeights, which a verl job cannot serve; choose",
        ),
        ({}, {"policy": FAULTY, "config": {"chnk": 3}}, "chnk: unknown key.*chunk"),
        (
            {},
            {"policy": "cmlfq_cost", "config": {"cmlfq_tree_path": "t"}},
            "no effect in a verl job; remove it",
        ),
        (
            {"trainer.v1.trainer_mode": "separate_async"},
            {},
            'trainer_mode: is "separate_async".*set it to "sync"',
        ),
        ({f"{ROLLOUT}.name": "sglang"}, {}, 'set it to "vllm"'),
        ({f"{ROLLOUT}.router_config_path": "r.yaml"}, {}, "router_config_path: .*set it to null"),
        ({MANAGER_KEY: "mine.Manager"}, {}, "agent_loop_manager_class: .*set it to null"),
    ],
)
def test_a_wrong_setting_stops_the_job_with_one_line(capsys, changed, settings, said):
    assert re.search(said, refusal(capsys, changed, **settings))
    assert not Path("out").exists()


def test_an_untested_version_and_a_missing_hook_stop_the_job(capsys, verl):
    del verl["verl.workers.rollout.llm_server"].LLMServerClient._acquire_server
    assert re.search("lacks the hook .*_acquire_server.*; install verl==0.9.1", refusal(capsys))
    verl["verl"].__version__ = "0.9.0"
    assert "verl 0.9.0 has not been tested with Libra; install verl==0.9.1" in refusal(capsys)


def test_a_folder_in_use_or_with_other_files_is_refused_and_a_restart_is_a_new_attempt(capsys):
    first, _ = start()
    assert "another job is recording there" in refusal(capsys)
    first._attempt._lock.let_go()  # It was killed.
    second, config = start()
    assert config["libra"]["journal"] == str(Path("out/attempts/.002.journal").absolute())
    assert config[MANAGER_KEY] == "executor.runtime.verl._hooks.Manager"
    second.on_run_end(job_return=COMPLETED)
    assert "nothing was recorded" in capsys.readouterr().err
    assert "no record of a verl job" in refusal(capsys, out=".")


def test_the_start_says_what_a_policy_has_to_do_without(capsys):
    start(policy="cmlfq_cost")
    said = capsys.readouterr().err
    assert re.search("cannot serve AbortTurn.*cannot serve MigrateTrajectory.*no MetricsSampled", said, re.S)
    start({f"{ROLLOUT}.disable_log_stats": False}, out="other", policy="srpt")
    assert len(capsys.readouterr().err.splitlines()) == 1


@pytest.mark.slow
def test_the_driver_gets_the_policy_as_it_was_at_the_start_and_loads_neither_verl_nor_ray():
    source = Path(FAULTY.partition(":")[0]).read_text()
    Path("mine_in_verl.py").write_text(source)
    _, config = start(policy="mine_in_verl.py:Faulty")
    Path("mine_in_verl.py").write_text(source.replace("chunk: int = 8", "chunk: int = 99"))
    code = f"""
import pickle, sys, executor.runtime.verl._driver
job = pickle.loads(open({str(job_file(Path(config["libra"]["journal"])))!r}, "rb").read())
print(job.resolved().policies["routing"].config.chunk, {{"verl", "ray", "hydra"}} & set(sys.modules))
"""
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert done.stdout == "8 set()\n", done.stderr


def test_the_extra_and_the_soak_pin_the_tested_version():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert extras["verl"] == [f"verl=={version}" for version in TESTED_VERSIONS]
    assert extras["verl"][0] in (ROOT / "requirements/verl.txt").read_text().splitlines()
