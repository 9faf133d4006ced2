"""What stops a verl job before its engines start, and what Libra says at the start."""

import json
import pickle
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from benchmarks.frameworks.verl_calls import VERL_SETTINGS
from executor.verl import Libra
from executor.verl.job import HOOKS, MANAGER_KEY, TESTED_VERSIONS
from executor.verl.record import job_file
from libra.frameworks.hosted import stored_job
from tests.support.verl_stand_in import FAULTY

ROOT = Path(__file__).resolve().parents[4]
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
    monkeypatch.setattr("executor.verl.job.find_gpus", lambda: None)
    monkeypatch.chdir(tmp_path)
    run_as(monkeypatch, "verl.trainer.main_ppo")
    return modules


def run_as(monkeypatch, program, **names):
    main = SimpleNamespace(
        __spec__=SimpleNamespace(name=program), __file__=program.replace(".", "/") + ".py", **names
    )
    monkeypatch.setitem(sys.modules, "__main__", main)


def started_job(config):
    return pickle.loads(job_file(Path(config["libra"]["journal"])).read_bytes())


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
        ({}, {"hardware": "", "policy": "srpt"}, "hardware: is required.*H100"),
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
            {"policy": "srpt"},
            'trainer_mode: is "separate_async".*set it to "sync"',
        ),
        (
            {f"{ROLLOUT}.name": "sglang"},
            {"policy": "srpt"},
            'set it to "vllm", or leave out policy to record only',
        ),
        (
            {f"{ROLLOUT}.router_config_path": "r.yaml"},
            {"policy": "srpt"},
            "router_config_path: .*set it to null",
        ),
        ({"trainer.use_v1": False}, {}, "use_v1: is false.*set it to true$"),
        ({}, {"config": {"chunk": 3}}, "chunk: unknown key"),
        ({MANAGER_KEY: "mine.Manager"}, {}, "agent_loop_manager_class: .*set it to null"),
    ],
)
def test_a_wrong_setting_stops_the_job_with_one_line(capsys, changed, settings, said):
    assert re.search(said, refusal(capsys, changed, **settings))
    assert not Path("out").exists()


def test_an_untested_version_is_recorded_with_a_warning_but_not_routed(capsys, verl):
    verl["verl"].__version__ = "0.11.0.dev"
    assert "not been tested with verl 0.11.0.dev; install verl==0.10.0" in refusal(capsys, policy="srpt")
    del verl["verl.workers.rollout.router"].GlobalRequestLoadBalancer
    assert MANAGER_KEY in start()[1]
    assert "WARNING: verl 0.11.0.dev has the hooks" in capsys.readouterr().err


def test_a_missing_hook_stops_the_job(capsys, verl):
    del verl["verl.workers.rollout.llm_server"].LLMServerClient._acquire_server
    assert re.search("lacks the hook .*_acquire_server.*; install verl==0.10.0", refusal(capsys))


@pytest.mark.parametrize(
    "changed",
    [
        {f"{ROLLOUT}.name": "sglang"},
        {f"{ROLLOUT}.data_parallel_size": 2},
        {f"{ROLLOUT}.full_determinism": True, f"{ROLLOUT}.router_config_path": "router.yaml"},
        {"trainer.v1.trainer_mode": "colocate_async"},
        {"trainer.v1.trainer_mode": "separate_async", f"{ROLLOUT}.nnodes": 1},
    ],
)
def test_common_jobs_are_recorded_and_priced(capsys, changed):
    _, config = start(changed)
    assert capsys.readouterr().err == f"libra: recording into {Path('out').absolute()}\n"
    assert (config["libra"]["routes"], started_job(config).simulated["is_priced"]) == (False, True)


@pytest.mark.parametrize(
    ("changed", "settings", "said"),
    [
        ({}, {"hardware": ""}, "no GPU to look at"),
        ({"actor_rollout_ref.model.path": "Qwen/Qwen3-235B-A22B"}, {}, "GiB"),
        ({"data.train_batch_size": 10**7}, {}, "exceed"),
    ],
)
def test_no_estimate_stops_a_job_that_is_only_recorded(capsys, changed, settings, said):
    assert said in refusal(capsys, changed, policy="srpt", **settings)
    assert MANAGER_KEY in start(changed, **settings)[1]
    assert re.search(f"WARNING: the job is recorded, but cannot be modelled.*{said}", capsys.readouterr().err)


def test_a_fault_of_libras_stops_only_a_job_that_it_is_to_route(capsys, monkeypatch):
    monkeypatch.setattr("executor.verl.callback.plan_job", lambda *_: 1 / 0)
    callback, config = start()
    callback.on_run_end(job_return=COMPLETED)
    assert MANAGER_KEY not in config
    assert "WARNING: the job runs without a record" in capsys.readouterr().err
    with pytest.raises(SystemExit, match="ZeroDivisionError"):
        start(policy="srpt")


@pytest.mark.parametrize(
    "program",
    [
        "verl.experimental.one_step_off_policy.main_ppo",
        "verl.experimental.fully_async_policy.fully_async_main",
        "recipe.dapo.main_dapo",
    ],
)
def test_another_of_verls_programs_is_refused(capsys, monkeypatch, program):
    run_as(monkeypatch, program, run_ppo=print)
    assert f"{program} does not run verl's V1 trainer" in refusal(capsys)


@pytest.mark.parametrize(
    "names", [{"TaskRunnerV1": object}, {"main": SimpleNamespace(__module__="verl.trainer.main_ppo")}]
)
def test_a_script_that_starts_the_v1_trainer_is_recorded(monkeypatch, names):
    run_as(monkeypatch, "train", **names)
    assert MANAGER_KEY in start()[1]


def test_the_record_keeps_the_configuration_without_its_secrets(monkeypatch, tmp_path):
    monkeypatch.setenv("JUDGE_API_KEY", "from-the-environment")
    secrets = {
        "ray_kwargs": {"ray_init": {"runtime_env": {"env_vars": {"WANDB": "hidden1"}}}},
        "reward": {"api_key": "hidden2", "db_password": 31337, "url": "https://me:hidden3@judge.example/v1"},
        "custom": {
            "reward_kwargs": {"pw": ["hidden4"]},
            "hf_token": "hidden5",
            "who": "as from-the-environment",
        },
    }
    kept = {"data": {"prompt_key": "question"}, "actor_rollout_ref.actor.ppo_max_token_len_per_gpu": 9000}
    _, config = start(secrets | kept)
    written = b"".join(path.read_bytes() for path in Path("out").rglob("*") if path.is_file())
    (tmp_path / "job.json").write_bytes(started_job(config).files()["job.json"])
    stored = stored_job(tmp_path).config
    for text in (written.decode("latin1"), json.dumps(stored)):
        assert not re.search("hidden|31337|from-the-environment", text)
    assert stored.items() >= (VERL_SETTINGS | kept).items()


def test_a_folder_in_use_or_with_other_files_is_refused_and_a_restart_is_a_new_attempt(capsys):
    first, _ = start()
    assert "another job is recording there" in refusal(capsys)
    first._attempt._lock.let_go()  # It was killed.
    second, config = start()
    assert config["libra"]["journal"] == str(Path("out/attempts/.002.journal").absolute())
    assert config[MANAGER_KEY] == "executor.verl.hooks.Manager"
    second.on_run_end(job_return=COMPLETED)
    assert "nothing was recorded" in capsys.readouterr().err
    assert "no record of a verl job" in refusal(capsys, out=".")


def test_the_start_says_what_a_policy_has_to_do_without(capsys):
    start(policy="cmlfq_cost")
    said = capsys.readouterr().err
    assert re.search("cannot serve AbortTurn.*cannot serve MigrateTrajectory.*no MetricsSampled", said, re.S)
    start({f"{ROLLOUT}.disable_log_stats": False}, out="other", policy="srpt")
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_the_driver_gets_the_policy_as_it_was_at_the_start_and_loads_neither_verl_nor_ray():
    source = Path(FAULTY.partition(":")[0]).read_text()
    Path("mine_in_verl.py").write_text(source)
    _, config = start(policy="mine_in_verl.py:Faulty")
    Path("mine_in_verl.py").write_text(source.replace("chunk: int = 8", "chunk: int = 99"))
    code = f"""
import pickle, sys, executor.verl.driver
job = pickle.loads(open({str(job_file(Path(config["libra"]["journal"])))!r}, "rb").read())
print(job.resolved().policies["routing"].config.chunk, {{"verl", "ray", "hydra"}} & set(sys.modules))
"""
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert done.stdout == "8 set()\n", done.stderr


def test_the_extra_and_the_soak_pin_the_tested_versions():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert extras["verl"] == [f"verl>={TESTED_VERSIONS[0]},<={TESTED_VERSIONS[-1]}"]
    for name, version in zip(("verl-oldest", "verl"), TESTED_VERSIONS, strict=True):
        assert f"verl=={version}" in (ROOT / f"requirements/{name}.txt").read_text().splitlines()
