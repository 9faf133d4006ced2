"""Links that go silent, and a shared folder that fills up. Engines and ranks are stand-ins."""

import time

import pytest

from libra.core import events as ev
from tests.real.slurm.hosts import filled
from tests.support.slurm import until
from tests.support.stand_in_run import STEPS, StandInRun

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200), pytest.mark.filterwarnings("default")]

OUTAGE_S = 20
SPARE = "slurm.nodes=4"
"""The replicas are then on node2 and node3, the trainer is on node4, and node1 has only the driver."""
QUICK = "executor.heartbeat_timeout_s=15"


@pytest.fixture
def run(hosts, tmp_path, model):
    return StandInRun(hosts, tmp_path, model)


@pytest.mark.parametrize("silent", [True, False], ids=["silent", "no route"])
def test_a_short_outage_under_an_engine_a_rank_or_the_driver_costs_no_restart(
    start_hosts, tmp_path, model, silent
):
    run = StandInRun(start_hosts(silent=silent), tmp_path, model)
    run.begin(SPARE)
    for step, victim in ((6, "engine"), (8, "rank"), (11, "driver")):
        engine = run.busy_engine(up_to_step=step)
        node = {"engine": engine["node"], "rank": run.programs("rank")[0]["node"], "driver": "node1"}[victim]
        run.cluster.cut(node)
        run.let_go()  # Answers, new turns, a train step and a sync now meet the outage.
        time.sleep(OUTAGE_S)
        run.cluster.mend(node)
        run.until_in_step(step + 1)
    run.assert_finishes(from_steps=[0])
    assert len(run.programs()) == 4
    # The stand-in engines give the same tokens for every sample, of which the run rightly warns.
    incidents = run.state.incidents
    assert (incidents, run.events(ev.ReplicaLost), run.job.num_requeues) == ([], [], 0)


def test_the_turns_of_a_silent_engine_move_and_its_programs_end_when_its_link_returns(run):
    run.begin(SPARE, QUICK)
    victim = run.busy_engine()["node"]
    run.cluster.cut(victim)
    run.let_go()
    run.until(lambda: run.state.step == STEPS - 1 and len(run.programs("engine")) == 3)
    assert f"node {victim} is lost: no heartbeat for 15 s" in run.log()
    assert run.cluster.processes(victim)
    run.cluster.mend(victim)
    until(lambda: not run.cluster.processes(victim), 180.0, lambda: str(run.cluster.processes(victim)))
    run.assert_finishes(from_steps=[0])
    assert len(run.events(ev.ReplicaLost)) == 1


def test_a_silent_rank_ends_the_attempt_and_the_run_resumes_on_the_spare(run):
    run.begin(SPARE, QUICK)
    run.cluster.cut("node4")
    run.until(lambda: len(run.programs("rank")) == 4)
    assert {each["node"] for each in run.programs("rank")[2:]} == {"node1"}
    assert any("node node4 is lost: no heartbeat for 15 s" in line for line in run.state.incidents)
    run.cluster.give_up("node4")
    run.assert_finishes(from_steps=[0, 2])
    assert run.job.num_requeues == 0


@pytest.mark.parametrize("link_returns", [True, False], ids=["link returns", "for good"])
def test_a_job_whose_driver_is_cut_off_is_requeued_once(run, link_returns):
    """The driver's node has an engine and the trainer, so it could train on beside the job's next driver."""
    run.begin(
        "slurm.nodes=2",
        "cluster={num_nodes: 2, gpus_per_node: 4}",
        "heterogeneous_rollout.instances=[{tp: 2, count: 3}]",
        QUICK,
    )
    run.cluster.cut("node1")
    run.until(lambda: "node1 cannot reach Slurm" in run.log())
    assert "node node1 is lost: it runs the driver, and reaches neither Slurm nor another node" in run.log()
    if not link_returns:
        run.cluster.give_up("node1")
        run.until_in_step(4)
        assert run.state.host != "node1"
    run.cluster.mend("node1")
    if not link_returns:  # Slurm ends what is left there when it next pings the node.
        until(lambda: not run.cluster.processes("node1"), 400.0, lambda: str(run.cluster.processes("node1")))
    run.assert_finishes(from_steps=[0, 2])
    assert run.job.num_requeues == 1


def test_without_a_spare_or_a_requeue_the_last_line_names_the_host_and_the_cause(run):
    run.begin(
        "cluster={num_nodes: 2, gpus_per_node: 2}",
        "heterogeneous_rollout.instances=[{tp: 2}]",
        "slurm.max_requeues=0",
        QUICK,
    )
    run.cluster.power_off("node2")
    run.until(lambda: "not requeued" in run.log())
    run.cluster.give_up("node2")
    run.assert_ends("FAILED", 75)
    assert run.log().splitlines()[-2] == (
        "the allocation has no spare node to take the place of node2 (no heartbeat for 15 s)"
    )


def test_a_full_shared_folder_ends_the_job_and_the_same_command_resumes(small_disk, run):
    run.out = small_disk / "run"
    run.begin()
    with filled(small_disk):
        run.allow()
        run.assert_ends("FAILED")
        status = run.status()
    assert "free space, then the same command resumes" in status["cause"] + status["first_error"], run.log()
    run.queue()
    run.assert_finishes(from_steps=[0, 2])
