"""What docs/reference/operations.md promises when things fail, on separate hosts. Engines and ranks are stand-ins."""

import re
import signal

import pytest

from libra.core import events as ev
from libra.core.ids import FailureKind
from libra.system.slurm.commands import ask
from tests.real.slurm.hosts import ADDRESSES, LOGIN
from tests.support.stand_in_run import SECRET, STEPS, StandInRun

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]


@pytest.fixture
def run(hosts, tmp_path, model) -> StandInRun:
    return StandInRun(hosts, tmp_path, model)


@pytest.mark.always
def test_a_lost_rollout_node_costs_its_turns_in_flight_and_a_spare_takes_its_place(run):
    run.begin("slurm.nodes=4")
    victim = run.busy_engine()
    run.cluster.fail_node(victim["node"])
    run.until(lambda: len(run.programs("engine")) == 3)
    run.let_go()
    spare = run.programs("engine")[-1]
    assert spare["node"] == run.job.batch_host != victim["node"]
    assert spare["options"]["--host"] == ADDRESSES[spare["node"]]
    run.until(lambda: run.state.step == STEPS - 1 and "(" not in run.state.progress)
    run.assert_finishes(from_steps=[0])
    assert {event.kind for event in run.events(ev.TurnFailed)} == {FailureKind.REPLICA_LOST}
    assert (len(run.events(ev.ReplicaLost)), len(run.events(ev.ReplicaReady))) == (1, 3)
    assert any(f"node {victim['node']} is lost" in line for line in run.state.incidents)


def test_without_a_spare_it_goes_on_with_the_other_engines_and_without_any_it_is_requeued(run):
    run.begin()
    first, second = (engine["node"] for engine in run.programs("engine"))
    run.cluster.fail_node(first)
    run.allow(7)
    run.until_in_step(8)
    assert run.job.num_requeues == 0
    run.cluster.fail_node(second)
    run.until(lambda: run.job.num_requeues)
    assert "the allocation has no spare node" in run.log()
    run.cluster.mend_nodes()
    run.assert_finishes(from_steps=[0, 6])


def test_a_trainer_that_keeps_failing_ends_the_job_with_the_first_error_on_top(run):
    run.begin("executor.max_trainer_restarts=1")
    run.signal(run.programs("rank 1")[-1], signal.SIGKILL)
    run.until_in_step(4)
    assert (
        len(run.cluster.steps(run.job_id)) == 7
    )  # three agents, two ranks, two engines: none of the first attempt
    run.signal(run.programs("rank 0")[-1], signal.SIGSEGV)
    run.assert_ends("FAILED", 1)
    first, last = run.log().splitlines()[-2:]
    assert first.startswith(
        "first error: trainer rank 1 ended with status 137: rank 1 is here with <HF_TOKEN>"
    )
    assert last.startswith("error: trainer rank 0 ended with status 139")
    assert run.cluster.executor("status", run.out).stdout.startswith(
        "first error  trainer rank 1 ended with status 137"
    )
    assert not [
        path for path in run.out.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()
    ]


def test_a_killed_controller_and_scancel_end_the_job_and_the_same_command_goes_on(run):
    run.begin()
    run.signal_driver(signal.SIGKILL)
    run.assert_ends("FAILED")
    status = run.status()
    assert (status["phase"], status["cause"].partition(",")[0]) == ("dead", "the driver on node1 was killed")
    run.allow(5)
    run.queue()
    run.until_in_step(6)
    ask(["scancel", run.job_id])
    run.assert_ends("CANCELLED")
    status = run.status()
    assert (status["phase"], status["checkpoint"], run.job.num_requeues) == ("stopped", 4, 0), run.log()
    run.queue()
    run.assert_finishes(from_steps=[0, 2, 4])
    assert len(run.state.job_ids) == 3
    assert run.state.gpu_hours > status["gpu_hours"] > 0


def test_a_hung_driver_gives_up_its_allocation(run):
    run.begin("executor.hang_timeout_s=20")
    run.signal_driver(signal.SIGSTOP)
    run.assert_ends("FAILED")
    status = run.status()
    assert (status["phase"], status["checkpoint"]) == ("failed", 2)
    assert status["first_error"].startswith("driver: no progress for ")
    assert run.job.log in status["first_error"]
    assert status["first_error"] in run.log()


def test_before_the_time_limit_it_saves_and_requeues_and_progress_uses_up_no_requeue(run):
    run.begin("slurm.time='01:00:00'", "slurm.max_requeues=1", "executor.checkpoint.interval_steps=0")
    ask(
        ["scontrol", "update", f"JobId={run.job_id}", "TimeLimit=14"]
    )  # within the margin: Slurm itself signals
    run.until(lambda: run.state.phase == "saving")
    ask(["scontrol", "update", f"JobId={run.job_id}", "TimeLimit=60"])
    run.allow(6)
    run.until_in_step(7)
    assert run.job.num_requeues == 1
    ask(["scontrol", "update", f"JobId={run.job_id}", "TimeLimit=14"])
    run.until(lambda: run.state.phase == "saving")
    ask(["scontrol", "update", f"JobId={run.job_id}", "TimeLimit=60"])
    run.assert_finishes(from_steps=[0, 4, 7])
    assert run.job.num_requeues == 2


def test_a_job_that_is_requeued_or_loses_its_batch_node_goes_on_in_the_same_folder(run):
    run.begin()
    ask(["scontrol", "requeue", run.job_id])
    run.until_in_step(4)
    run.allow(5)
    run.until_in_step(6)
    run.cluster.fail_node(run.job.batch_host)
    run.assert_finishes(from_steps=[0, 2, 4])
    assert run.job.num_requeues == 2


def test_two_jobs_on_one_node_do_not_collide_and_stop_ends_only_one(hosts, tmp_path, model):
    runs = one, other = [StandInRun(hosts, tmp_path / name, model) for name in ("one", "other")]
    for run in runs:
        run.allow(2)
        run.queue(
            "cluster={num_nodes: 1, gpus_per_node: 4}",
            "heterogeneous_rollout.instances=[{tp: 1, count: 2}]",
            "slurm={nodes: node2, options: [--cpus-per-task=4, --mem=16G]}",
        )
    for run in runs:
        run.until_in_step(3)
    assert [sorted(each["gpus"] for each in run.programs()) for run in runs] == [
        ["0,1", "0,1", "2", "3"],
        ["4,5", "4,5", "6", "7"],
    ]
    assert len({each["options"]["--port"] for run in runs for each in run.programs("engine")}) == 4
    assert not hosts.steps(one.job_id).keys() & hosts.steps(other.job_id).keys()
    assert hosts.executor("stop", one.job_id).returncode == 0
    one.until(lambda: one.state.phase == "saving")
    one.allow()
    one.assert_ends("FAILED", 130)
    status = one.status()
    assert (status["phase"], status["step"], status["checkpoint"]) == ("stopped", 3, 3)
    other.assert_finishes(from_steps=[0])


def test_bad_input_is_one_line_before_anything_starts(run, hosts):
    wanted = ["--nodelist=node[1-2]", "--gres=gpu:4", "--cpus-per-task=4", "--mem=8G"]
    (allocated,) = re.findall(
        r"Granted job allocation (\d+)", hosts.run(LOGIN, "salloc", "--no-shell", *wanted).stderr
    )

    def refused(verb: str, *sets: str, **env: str) -> str:
        words = [f"--set={each}" for each in (*run.sets, *sets)] + ["--launcher=slurm"] * (verb != "submit")
        done = hosts.executor(
            verb, run.experiment, "--out", run.out, *words, **{"SLURM_JOB_ID": allocated} | env
        )
        assert (done.returncode, done.stdout) == (2, "")
        (line,) = done.stderr.splitlines()
        return line

    assert "slurm.partition: there is no partition gpu; use one of debug" in refused(
        "submit", "slurm.partition=gpu"
    )
    assert "compare the sections cluster and slurm" in refused("submit", "cluster.gpus_per_node=16")
    assert f"cluster.num_nodes: 3, and job {allocated} has 2; ask for --nodes=3" in refused("run")
    assert "has 4 on node2; ask for --gres=gpu:8" in refused(
        "run", "cluster={num_nodes: 2, gpus_per_node: 8}"
    )
    assert "slurm runs inside a job" in refused("run", SLURM_JOB_ID="")
    assert "job 999999 is unknown to Slurm" in refused("run", SLURM_JOB_ID="999999")
    ask(["scancel", allocated])
    assert "so it has no nodes; get a new allocation" in refused("run")
    assert not run.out.exists()
    run.queue("slurm.options=[--hold]")
    assert run.status()["phase"] == "queued"
    assert f"job {run.job_id} is PENDING for this run" in refused("submit")
    assert hosts.executor("stop", run.out).returncode == 0
    run.assert_ends("CANCELLED")
    assert "belongs to another configuration (seed was 0, is 1)" in refused("submit", "seed=1")
    assert not run.programs()
