"""The self-test's input, its deadlines, and what it makes of a run's figures."""

import asyncio
import json
import math
import os
import re

import pytest

from executor.cli import selftest as command
from executor.cli.main import main
from executor.selftest import checks, runs
from executor.selftest.site import JOIN_TIMEOUT, Site, read_site
from executor.startup.checks.memory import Verdict
from executor.testing.tiny_model import make_tiny_model
from libra.config.document import load_document
from libra.core.errors import UserError
from libra.job.resolve import REAL_RUN, resolve


def site_of(folder, num_nodes=1, gpus_per_node=3):
    sets = ["hardware_config=H100", f"cluster={{num_nodes: {num_nodes}, gpus_per_node: {gpus_per_node}}}"]
    return read_site(None, sets, "slurm", folder)


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["--only", "swop"], "--only swop: is no check; choose from hosts, "),
        (["--set", "total_steps=9"], "--set total_steps: the self-test runs a job of its own; set only "),
        (["--set", "hardware_config=H1OO"], "H100"),
        (["--set", "slurm.partiton=a"], "partition"),
        (["--submit"], "hardware_config: is required on a cluster; name a job file"),
        (["--submit", "--launcher", "local"], "--submit: queues a Slurm job"),
        (["--launcher", "static"], "the self-test starts its own engines"),
        (["fleet/two_pipelines"], "is a fleet"),
        (["missing.yaml"], "missing.yaml"),
    ],
)
def test_bad_input_is_one_line_and_writes_nothing(tmp_path, capsys, words, line):
    assert main(["selftest", *words, "--out", str(tmp_path / "out")]) == 2
    (said,) = capsys.readouterr().err.splitlines()
    assert line in said
    assert not (tmp_path / "out").exists()


def test_a_folder_with_files_is_left_alone(tmp_path, capsys):
    (tmp_path / "mine").touch()
    assert main(["selftest", "--out", str(tmp_path)]) == 2
    assert "is not an empty folder" in capsys.readouterr().err
    assert [each.name for each in tmp_path.iterdir()] == ["mine"]


def test_neither_a_hang_nor_a_crash_stops_the_other_checks(tmp_path, monkeypatch):
    async def hangs(site, folder):
        await asyncio.Event().wait()

    async def crashes(site, folder):
        raise KeyError("x")

    async def passes(site, folder):
        return Verdict("", "ok", "")

    monkeypatch.setattr(
        checks, "CHECKS", {each.__name__: checks.Check(each) for each in (hangs, crashes, passes)}
    )
    left_s = iter([checks._ARCHIVE_S + 0.01, math.inf, math.inf])
    rows = list(checks.run_checks(site_of(tmp_path), checks.CHECKS, lambda: next(left_s)))
    assert [row.word for row in rows] == ["failed", "failed", "ok"]
    assert "did not end within" in rows[0].found
    assert "KeyError" in (tmp_path / "checks/crashes/traceback.log").read_text()


def test_a_check_that_gets_no_time_fails(tmp_path):
    (row,) = checks.run_checks(site_of(tmp_path), ["loan"], lambda: 1.0)
    assert (row.word, "slurm.time" in row.found) == ("failed", True)


@pytest.mark.parametrize("size", [(2, 2), (2, 8), (3, 1), (16, 8)])
def test_the_trainer_spans_nodes_wherever_there_are_several(tmp_path, size):
    site = site_of(tmp_path, *size)
    assert len(site.plan(runs._across_nodes(site) | {"colocate": False}).layout.ranks) == 2


@pytest.mark.parametrize(
    ("gaps", "updated", "line"),
    [
        ([0.01, 0.3], True, "differ by 0.3"),
        ([0.01, math.nan], True, "differ by nan"),
        ([0, 0], False, "no step"),
    ],
)
def test_a_run_whose_engines_did_not_follow_fails(gaps, updated, line):
    with pytest.raises(UserError, match=line):
        runs._compare_logprobs(
            [{"figures": {"updated": updated, "logprob_diff_mean": each}} for each in gaps]
        )


@pytest.mark.parametrize("size", [(1, 1), (1, 2), (1, 3), (1, 6), (2, 1), (2, 2), (2, 3), (4, 1), (16, 8)])
def test_each_run_is_valid_or_skipped_on_any_cluster(tmp_path, monkeypatch, size):
    def write_model(folder, num_experts):
        make_tiny_model(folder, num_experts=num_experts, experts_per_token=num_experts)

    async def plan(site, folder, settings, *_):
        site.plan({"colocate": False} | settings).as_forced()
        return Verdict("", "ok", "")

    monkeypatch.setattr(runs, "_train", plan)
    monkeypatch.setattr(runs, "write_tiny_model", write_model)
    names = [name for name, check in checks.CHECKS.items() if check.run.__module__ == runs.__name__]
    rows = list(checks.run_checks(site_of(tmp_path, *size), names, lambda: math.inf))
    assert [row for row in rows if row.word == "failed"] == []
    assert {"resume", "colocation"} <= {row.check for row in rows if row.word == "ok"}


@pytest.fixture
def planned(tmp_path, monkeypatch):
    """Returns the experiment and the executor's settings with which a check would run for a job."""
    plans = []

    async def plan(site, folder, settings, *_):
        plans.append(site.plan({"colocate": False} | settings))
        return Verdict("", "ok", "")

    def write_model(folder, num_experts, **sizes):
        make_tiny_model(folder, num_experts=num_experts, experts_per_token=num_experts, **sizes)

    def of(check, **job):
        hosts = {"hardware_config": "H100", "cluster": {"num_nodes": 2, "gpus_per_node": 8}}
        (tmp_path / "job.yaml").write_text(json.dumps(hosts | job))
        (folder := tmp_path / check).mkdir()
        read_site(tmp_path / "job.yaml", [], "slurm", folder).store()
        (row,) = checks.run_checks(Site.stored_in(folder), [check], lambda: math.inf)
        assert row.word == "ok", row.found
        return plans[-1].resolved.experiment, plans[-1].config

    monkeypatch.setattr(runs, "_train", plan)
    monkeypatch.setattr(runs, "write_tiny_model", write_model)
    return of


def test_some_run_has_the_default_cache_asleep_and_others_cp_and_streaming(planned):
    experiment, config = planned("colocation")
    assert (experiment.colocation_cost().pauses, config.engines.kv_cache_memory_bytes) == (False, None)
    assert planned("context")[0].train_layout().cp == 2
    assert planned("streaming")[0].stream_training


@pytest.mark.parametrize("given", [None, 77])
def test_a_loan_has_the_time_limits_of_the_job(planned, given):
    limits = {JOIN_TIMEOUT: given, "executor.weight_sync.deadline_s": given} if given else {}
    experiment, config = planned("loan", **limits)
    assert experiment.global_resource_planner.elastic_hybrid_join_timeout_s == (given or 180)
    assert config.weight_sync.deadline_s == (given or 120)


OWN = {"data": "missing.jsonl", "reward": "missing.py:score", "heterogeneous_rollout.max_model_len": 4096}
LAYOUTS = [
    {
        **{"model": "Qwen/Qwen3-8B", "colocate": True, "train_gpus": 16, "stream_training": True},
        **{"trainer.train_tp_size": 4, "trainer.train_cp_size": 2},
        "heterogeneous_rollout.instances": [{"tp": 8, "count": 2}],
    },
    {
        **{"model": "Qwen/Qwen3-30B-A3B", "train_gpus": 8, "executor.weight_sync.mode": "disk"},
        **{"trainer.train_pp_size": 4, "trainer.train_ep_size": 2},
        "heterogeneous_rollout.instances": [{"tp": 2, "dp": 2, "count": 2}],
    },
    {"model": "Qwen/Qwen3-4B", "cluster": {"num_nodes": 1, "gpus_per_node": 4}},
]


@pytest.mark.parametrize("job", LAYOUTS)
def test_one_run_has_the_jobs_own_layout(planned, tmp_path, job):
    def layout(experiment):
        placement = (
            experiment.colocate,
            experiment.heterogeneous_rollout.instances,
            experiment.stream_training,
        )
        return (*placement, experiment.train_layout().numbers[:5], experiment.cost.sync.mode)

    tiny, config = planned("own_layout", **OWN, **job)
    own = resolve(load_document(tmp_path / "job.yaml"), REAL_RUN).experiment
    assert layout(tiny) == layout(own)
    assert config.engines.kv_cache_memory_bytes is None


def test_a_job_that_cannot_be_placed_skips_only_that_run(tmp_path):
    job = {"hardware_config": "H100", "cluster": {"gpus_per_node": 1}, **OWN, **LAYOUTS[0]}
    (tmp_path / "job.yaml").write_text(json.dumps(job))
    site = read_site(tmp_path / "job.yaml", [], "slurm", tmp_path)
    (row,) = checks.run_checks(site, ["own_layout"], lambda: math.inf)
    assert (row.word, row.found.startswith("the job has no layout yet: ")) == ("skipped", True)


def test_the_arguments_of_the_jobs_model_are_left_out(tmp_path):
    arguments = ["--enable-expert-parallel", "--hf-overrides", "{}", "--moe-backend", "triton"]
    job = {"hardware_config": "CPU", "executor": {"engines": {"extra_args": arguments}}}
    (tmp_path / "job.yaml").write_text(json.dumps(job))
    site = read_site(tmp_path / "job.yaml", [], None, tmp_path / "out")
    assert site.left_out == ("--enable-expert-parallel", "--hf-overrides")
    assert site.plan().config.engines.extra_args[:2] == ("--moe-backend", "triton")


@pytest.mark.parametrize(("given", "asked"), [("04:00:00",) * 2, ("2-00:00:00",) * 2, ("", "01:00:00")])
def test_the_job_asks_for_the_sites_time(tmp_path, monkeypatch, given, asked):
    def refuse(_site, text):
        raise UserError(re.search(r"--time=(\S+)", text)[1])

    monkeypatch.setattr(command.script, "check", refuse)
    site = site_of(tmp_path).with_settings({"slurm.time": given} if given else {})
    monkeypatch.setattr(command.commands, "is_here", lambda: True)
    monkeypatch.setattr(command, "cluster_hosts", lambda _: ())
    monkeypatch.setattr(command, "check_reach", lambda *_: ())
    with pytest.raises(UserError, match=f"^{asked}$"):
        command._run_in_job(site, ["hosts"])


def test_the_sites_own_caches_stand(tmp_path, monkeypatch):
    site = site_of(tmp_path)
    monkeypatch.setattr(os, "environ", {"TRITON_CACHE_DIR": "/scratch/triton", "XDG_CACHE_HOME": "/scratch"})
    checks.set_variables(site.folder)
    assert (os.environ["TRITON_CACHE_DIR"], os.environ["XDG_CACHE_HOME"]) == ("/scratch/triton", "/scratch")
    assert "VLLM_CACHE_ROOT" not in os.environ
    assert os.environ["CUDA_CACHE_PATH"].startswith(str(tmp_path))
