"""What lets `benchmarks.gpu` use one GPU unattended: its watchdog, ranks that share the GPU, and the long tail."""

import asyncio
import json
import os
import subprocess
import sys
import threading
from contextlib import closing

import pandas as pd
import pytest

from benchmarks.gpu import watchdog
from benchmarks.gpu.__main__ import measure, parser
from benchmarks.gpu.plan import FULL
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.whole_run.e2e import write_experiment
from benchmarks.gpu.whole_run.one_gpu import OneGpuLauncher
from benchmarks.gpu.whole_run.trl_steps import Steps
from executor.system.launchers.base import Program
from executor.trainer.processes import rank_environment
from libra.config.document import load_document
from libra.core.errors import UserError

HANGS = """
import subprocess, sys, threading
from benchmarks.gpu.watchdog import watched
from benchmarks.gpu.progress import Progress

class Clock(Progress):
    elapsed_s = 0.0

def stuck_phase():
    code = "def stuck_child(): print(flush=True); input()\\nstuck_child()"
    child = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child.stdout.readline()
    Clock.elapsed_s = 2.0
    threading.Event().wait()

with watched("e2e", 1, Clock()):
    stuck_phase()
"""


def test_a_phase_that_hangs_ends_at_its_limit_with_the_stacks_of_all_its_processes():
    env = {name: value for name, value in os.environ.items() if name != "PYTHONFAULTHANDLER"}
    done = subprocess.run([sys.executable, "-c", HANGS], capture_output=True, text=True, env=env)
    assert " in stuck_phase" in done.stderr
    assert " in stuck_child" in done.stderr
    assert "UserError: --phase-limit 1: e2e took longer" in done.stderr.splitlines()[-1]


def test_a_silent_phase_gets_a_line(monkeypatch):
    progress, lines, said = Progress(), [], threading.Event()
    monkeypatch.setattr(watchdog, "_SILENCE_S", 0.0)
    monkeypatch.setattr(progress, "row", lambda *line: (lines.append(line), said.set()))
    with watchdog.watched("trl", 3600, progress):
        said.wait()
    assert lines[0][0] == "trl"
    assert lines[0][1].startswith("still running")


def test_ranks_on_one_gpu_see_only_the_first_and_are_hosts_of_their_own(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-7")
    argv = [sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))"]

    async def environment(rank):
        with closing(OneGpuLauncher("127.0.0.1", "18100-18199")) as launcher:
            env = rank_environment(rank, rank, on_gpus=True)
            process = await launcher.node(0).start(Program("rank", argv, tmp_path / str(rank), env, (1, 2)))
            assert await process.wait() == 0
        return json.loads(process.log_path.read_text())

    first, second = (asyncio.run(environment(rank)) for rank in range(2))
    assert first["NCCL_HOSTID"] != second["NCCL_HOSTID"]
    assert [second[name] for name in ("RANK", "LOCAL_RANK", "CUDA_VISIBLE_DEVICES")] == ["1", "0", "GPU-7"]


def test_every_step_of_the_long_tailed_job_plays_the_lengths_that_the_peers_get(tmp_path):
    job = FULL.long_tail_job
    document = load_document(write_experiment(tmp_path, job, "Qwen3-4B", "H200", "weights"))
    turns = pd.read_csv(tmp_path / "turns.csv")
    assert document.tree["executor"]["playback"]
    assert turns["output_tokens"].tolist() == job.lengths() * (job.steps + 1)
    assert set(turns.groupby("task_id").size()) == {job.samples}
    assert (round(turns["output_tokens"].mean()), turns["output_tokens"].max()) == (1500, 8192)
    assert turns["output_tokens"].median() < 1100


def test_trl_recomputes_only_without_memory_and_runs_whole_steps_only_where_it_may_be_faster():
    train_s, ran = {(16, True): 9.0, (4, False): 7.0, (2, False): 8.0}, []

    class Planned(Steps):
        def __init__(self):
            pass

        def run(self, size, recompute, *, trial):
            ran.append((size, recompute, "trial" if trial else "whole"))
            found = train_s.get((size, recompute))
            return found and {"train_s": found} | ({} if trial else {"step_s": found + 5})

    rows = list(Planned().candidates([16, 4, 2]))
    assert ran == [
        (16, False, "whole"),
        (16, True, "whole"),
        (4, False, "trial"),
        (4, False, "whole"),
        (2, False, "trial"),
    ]
    assert rows[0]["out_of_memory"]
    assert [row["step_s"] for row in rows if "step_s" in row] == [14.0, 12.0]


@pytest.mark.parametrize(
    "option",
    ["--long-tail", "--agent", "--checks=sync", "--trl-sleep", "--trl-without-liger", "--phase-limit=0"],
)
def test_an_option_that_cannot_act_is_refused(tmp_path, option):
    with pytest.raises(UserError, match=option.partition("=")[0]):
        measure(parser().parse_args(["--out", str(tmp_path / "out"), "--phases", "train", option]))
    assert not (tmp_path / "out").exists()
