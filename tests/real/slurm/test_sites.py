"""Slurm as sites configure it: with preemption, suspension and shared nodes. Engines and ranks are stand-ins."""

import re
from pathlib import Path

import pytest

from libra.system.slurm.commands import ask
from libra.system.slurm.jobs import find_job
from tests.support.slurm import until
from tests.support.stand_in_run import StandInRun

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

ONE_NODE = ("heterogeneous_rollout.instances=[{tp: 2, count: 1}]", "slurm.nodes=node1")


def occupy(*options):
    """Submit another user's job to the first node, and return its id."""
    return ask(
        ["sbatch", "--parsable", "--nodelist=node1", "--output=/dev/null", *options, "--wrap=sleep 900"]
    )


def test_a_preempted_job_finishes_its_step_saves_and_goes_on_from_there(hosts, tmp_path, model):
    ask(["scontrol", "create", "PartitionName=low", "Nodes=node1", "PriorityTier=1", "GraceTime=600"])
    ask(["scontrol", "create", "PartitionName=high", "Nodes=node1", "PriorityTier=9"])
    run = StandInRun(hosts, tmp_path, model)
    run.begin(
        "cluster={num_nodes: 1, gpus_per_node: 4}",
        *ONE_NODE,
        "slurm.partition=low",
        "executor.checkpoint.interval_steps=10",
    )
    urgent = occupy("--partition=high", "--exclusive")
    run.until(lambda: run.state.phase == "saving")
    run.allow(4)
    run.until(lambda: find_job(urgent).state == "RUNNING")
    status = run.status()
    assert (status["phase"], status["checkpoint"], status["first_error"]) == ("queued", 4, ""), run.log()
    assert "the job is preempted" in run.log()
    assert (len(run.programs("engine")), len(run.programs("rank"))) == (1, 2)  # Nothing was started again.
    ask(["scancel", urgent])
    run.assert_finishes(from_steps=[0, 4])


def test_a_job_on_a_shared_node_gets_all_its_gpus_and_shows_when_it_is_suspended(hosts, tmp_path, model):
    """Another job has the second socket's cores, and the run's folder has characters that sbatch expands."""
    sockets = [occupy("--cpus-per-task=8", "--distribution=block:block", "--mem=1G") for _ in range(2)]
    until(lambda: all(find_job(each).state == "RUNNING" for each in sockets))
    ask(["scancel", sockets[0]])
    until(lambda: find_job(sockets[0]).has_ended)
    run = StandInRun(hosts, tmp_path / "lr 5%j", model)
    run.allow(1)
    run.queue("cluster={num_nodes: 1, gpus_per_node: 8}", *ONE_NODE, "slurm.options=[--mem=16G, -c 4]")
    run.until(lambda: run.job.reason != "None" or run.job.state == "RUNNING")
    ask(["scancel", sockets[1]])
    run.until_in_step(2)
    log = Path(run.status()["log"])
    assert (log.parent, re.search(r"step 1\b", log.read_text()) is not None) == (run.out / "logs", True)

    ask(["scontrol", "suspend", run.job_id])
    assert run.status()["phase"] == "suspended"
    assert (
        "is SUSPENDED for this run"
        in hosts.executor(
            "submit", run.experiment, "--out", run.out, *(f"--set={each}" for each in run.sets), **run.env
        ).stderr
    )
    ask(["scontrol", "resume", run.job_id])
    run.assert_finishes(from_steps=[0])
