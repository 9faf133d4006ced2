"""What sweeps and runs take from a real Slurm, and what they report while they wait."""

import re
import sys

import pytest

from libra.system.slurm.commands import ask
from tests.real.slurm.hosts import LOGIN
from tests.support.slurm import ROOT, until
from tests.support.stand_in_run import StandInRun
from tests.system.tiny import write_experiment

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]
VARIABLES = {"SBATCH_PARTITION": "short", "SBATCH_TIMELIMIT": "5", "SBATCH_GPUS": "2", "SBATCH_EXCLUSIVE": ""}
REAL_JOB = ["--gres=gpu:8", "--exclus", "-HG8", "--gpus-per-n 8", "--mem-per-gpu=4G", "-N1 -c 16"]


@pytest.fixture
def python(hosts):
    """Runs a program on the login host of a cluster whose partition `short` allows an hour."""
    ask(["scontrol", "create", "partitionname=short", "nodes=ALL", "maxtime=60"])
    return lambda code, **env: hosts.run(
        LOGIN, sys.executable, "-c", f"import executor, sim\n{code}", cwd=hosts.shared, PYTHONPATH=str(ROOT), **env
    )  # fmt: skip


def queued(columns: str) -> list[str]:
    return ask(["squeue", "--noheader", f"--format={columns}"]).splitlines()


def test_a_sweep_takes_no_gpu_and_its_arguments_beat_the_variables(hosts, python):
    write_experiment(hosts.shared, {"slurm": {"options": REAL_JOB}})
    sweep = "sim.sweep('tiny.yaml', ['round_robin'], seeds=1, out='out', backend={})"
    refused = python(sweep.format({"kind": "slurm", "partition": "short", "time": "12:00:00", "options": []}))
    assert re.search("can never start: .*time limit.* it is cancelled", refused.stderr), refused.stderr
    assert queued("%i") == []

    backend = {"kind": "slurm", "partition": "debug", "time": "12:00:00"}
    held = python(sweep.format(f"{backend}, wait=False") + ".wait(timeout_s=1)", **VARIABLES)
    assert "pending elements: JobHeld" in held.stderr, held.stderr
    (job_id,) = queued("%F")
    ask(["scontrol", "release", job_id])
    assert python("print(sim.reopen('out').wait().status)").stdout == "done\n"
    job = ask(["scontrol", "show", "job", job_id])
    assert re.findall(r"\b(?:Partition|TimeLimit|TRES)=(\S+)", job) == [
        "12:00:00", "debug", "cpu=2,mem=4G,node=1,billing=2",
    ]  # fmt: skip


def test_a_run_beats_the_variables_and_hears_that_it_can_no_longer_start(hosts, python, model):
    run = StandInRun(hosts, hosts.shared, model)
    run.env |= VARIABLES
    with pytest.raises(AssertionError, match=r"error: job \d+ can never start: .* it is cancelled"):
        run.queue("slurm={partition: short, time: '12:00:00'}")
    run.queue("slurm={partition: debug, time: '12:00:00', options: [--hold]}")
    assert queued("%P %l") == ["debug 12:00:00"]
    assert "is pending: JobHeld" in python("executor.reopen('run').wait(timeout_s=1)").stderr

    ask(["scontrol", "update", "partitionname=debug", "maxtime=60"])
    ask(["scontrol", "release", run.job_id])
    until(lambda: queued("%r") == ["PartitionTimeLimit"], 60.0)
    assert f"run `scancel {run.job_id}`, then lower" in python("executor.reopen('run').wait(60)").stderr
