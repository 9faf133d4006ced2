"""Faults under real vLLM and Megatron, on separate hosts. Every load of weights is verified by log-probs."""

import time

import pytest
from safetensors.numpy import load_file

from libra.core import events as ev
from libra.core.ids import FailureKind
from libra.system.slurm.commands import ask
from tests.real.slurm.hosts import filled
from tests.real.test_swap import PLANNER, forced
from tests.support.real_job import BATCH, ENDLESS, RealJob
from tests.support.slurm import until

pytestmark = [pytest.mark.real, pytest.mark.timeout(3000), pytest.mark.filterwarnings("default")]

ENGINE, RANK = "executor.engines.cpu_server", "executor.trainer.worker"
SPARE = "slurm.nodes=4"
TWO_ENGINES = ("train_gpus=1", "heterogeneous_rollout.instances=[{tp: 1, count: 2}]")


def test_an_engine_is_killed_and_then_a_ranks_host_is_lost(hosts, model):
    """The two ranks are on two hosts, and broadcast weights to the engine on a third."""
    sets = (ENDLESS, SPARE, "executor.checkpoint.interval_steps=3", "executor.heartbeat_timeout_s=30")
    run = RealJob(hosts, model, *sets).queue()
    run.until_more_steps(1)
    assert [run.node_of(name) for name in ("replica-0", "rank-0", "rank-1")] == ["node2", "node3", "node4"]
    run.program(ENGINE, "node2").kill()
    run.until(lambda: "its engine ended with status 137" in run.log())
    run.until_more_steps(6)
    hosts.fail_node("node4")
    run.until(lambda: run.node_of("rank-1") == "node1")
    run.until_more_steps()
    run.stop(num_attempts=2)
    assert len(run.events(ev.ReplicaLost)) == 1
    assert run.events(ev.RunStarted)[1].version >= 3
    assert any("node node4 is lost" in line for line in run.state.incidents)
    assert run.job.num_requeues == 0


def test_an_outage_of_20_s_under_any_host_costs_no_restart(hosts, model):
    run = RealJob(hosts, model, ENDLESS, SPARE).queue()
    for node in ("node2", "node3", "node4", "node1"):  # engine, rank 0, rank 1, driver
        run.until_more_steps(3)
        hosts.cut(node)
        time.sleep(20)
        hosts.mend(node)
    run.until_more_steps(3)
    run.stop(num_attempts=1)
    assert not run.events(ev.ReplicaLost)
    assert all("s to load weights" in line for line in run.state.incidents)  # A slow sync is reported.


@pytest.mark.parametrize("sync", ["direct", "disk"])
def test_a_silent_engines_work_moves_within_90_s(hosts, model, sync):
    run = RealJob(hosts, model, ENDLESS, *TWO_ENGINES, f"executor.weight_sync.mode={sync}").queue()
    run.until_more_steps(3)
    hosts.cut("node2")
    began = time.monotonic()
    run.until(lambda: "node node2 is lost" in run.log())
    run.until_more_steps(2)
    took_s = time.monotonic() - began
    print(f"\nsteps went on {took_s:.0f} s after the cut")
    hosts.mend("node2")
    until(lambda: not hosts.processes("node2"), 180.0)
    run.stop(num_attempts=1)
    assert took_s < 90
    assert {event.kind for event in run.events(ev.TurnFailed)} <= {FailureKind.REPLICA_LOST}


def test_a_silent_rank_ends_the_attempt_within_180_s_and_a_silent_driver_is_requeued(hosts, model):
    run = RealJob(hosts, model, ENDLESS, SPARE, "executor.checkpoint.interval_steps=2").queue()
    run.until_more_steps(3)
    hosts.cut("node4")
    began = time.monotonic()
    run.until(lambda: "starting again from the last checkpoint" in run.log())
    took_s = time.monotonic() - began
    print(f"\nthe attempt ended {took_s:.0f} s after the cut")
    hosts.mend("node4")
    run.until_more_steps()
    hosts.cut("node1")
    run.until(lambda: "node1 cannot reach Slurm" in run.log())
    hosts.mend("node1")
    run.until(lambda: run.job.num_requeues)
    run.until_more_steps()
    run.stop(num_attempts=3)
    assert took_s < 180


@pytest.mark.parametrize(("victim", "num_attempts"), [("node2", 1), ("node4", 2)], ids=["engine", "trainer"])
def test_a_host_is_lost_during_a_direct_sync(hosts, model, victim, num_attempts):
    run = RealJob(hosts, model, ENDLESS, SPARE, *TWO_ENGINES, "executor.checkpoint.interval_steps=2").queue()
    run.until_more_steps(3)
    for node in ("node2", "node3"):
        hosts.limit_rate(node, 0.2)  # The next sync takes half a minute.
    run.until(lambda: hosts.bytes_queued("node4", "node2") > 50_000)
    hosts.fail_node(victim)
    for node in {"node2", "node3"} - {victim}:
        hosts.limit_rate(node, 10_000)
    run.until(lambda: run.node_of("replica-0" if victim == "node2" else "rank-0") == "node1")
    run.until_more_steps(3)
    run.stop(num_attempts=num_attempts)
    print("", *run.state.incidents, sep="\n")
    assert any(f"node {victim} is lost" in line for line in run.state.incidents)


def stop_in_a_checkpoint(run, node):
    """Suspend the rank on a node while a checkpoint after the first is being written, and return that folder."""
    rank, checkpoints = run.program(RANK, node), run.out / "checkpoints"
    run.until(lambda: list(checkpoints.glob("step-*")))
    while not run.job.has_ended:
        for _ in range(1000):
            time.sleep(0.002)
            for partial in checkpoints.glob(".step-*.partial"):
                rank.suspend()
                time.sleep(5)
                if partial.exists():
                    return partial
                rank.resume()
    raise AssertionError(run.log())


def test_weights_equal_an_undisturbed_runs_after_a_host_lost_in_a_checkpoint_a_requeue_and_scancel(
    hosts, model
):
    """Sampling is seeded and on-policy, and the loss uses the trainer's own log-probs, so the batches are fixed."""
    steps = 40
    sets = (f"total_steps={steps}", "max_head_offpolicyness=0", "executor.sampling.seeded=true", SPARE)
    sets += ("executor.trainer.grpo.recompute_logprobs=true", "executor.trainer.grpo.importance_cap=null")
    sets += ("executor.checkpoint.interval_steps=2",)
    calm = RealJob(hosts, model, *sets, name="calm").queue()
    calm.assert_done(steps, BATCH, num_attempts=1)
    run = RealJob(hosts, model, *sets).queue()
    run.until_more_steps(1)
    partial = stop_in_a_checkpoint(run, "node4")
    hosts.fail_node("node4")
    run.until(lambda: run.node_of("rank-1") == "node1")
    hosts.mend_nodes()
    run.until_more_steps(3)
    ask(["scontrol", "requeue", run.job_id])
    run.until(lambda: run.job.num_requeues and run.state.phase == "starting")
    run.until_more_steps(3)
    ask(["scancel", run.job_id])
    run.assert_ends("CANCELLED")
    run.queue().assert_done(steps, BATCH, num_attempts=4)
    assert 0 < run.events(ev.RunStarted)[1].version < int(partial.name.split("-")[1].split(".")[0])
    start, wanted, found = (
        load_file(each / "model.safetensors") for each in (model, calm.out / "final", run.out / "final")
    )
    moved, apart = (max(abs(each[name] - wanted[name]).max() for name in wanted) for each in (start, found))
    print(f"\ntraining moved the weights by {moved:.3g}, and the two runs differ by {apart:.3g}")
    assert moved > 1e-2
    assert apart == 0


def test_a_host_is_lost_during_a_cluster_swap(hosts, model):
    """The host that is lost is the one that moves from rollout to training, while its rank starts."""
    sets = (ENDLESS, SPARE, *TWO_ENGINES, *forced(2, [1]), f"batch_size={BATCH}", f"{PLANNER}.warmup_steps=2")
    run = RealJob(hosts, model, *sets, experiment="experiments/executor_swap_cpu.yaml")
    run.sets.append("heterogeneous_rollout.instances=[{tp: 1, count: 2}]")
    run.queue().until(lambda: run.node_of("rank-1"))
    assert run.plan_changes() == ["under way"]
    victim = ({run.node_of("rank-0"), run.node_of("rank-1")} - {"node4"}).pop()
    hosts.fail_node(victim)
    run.until(lambda: "applied" in run.plan_changes())
    run.until_more_steps(3)
    ranks = {run.node_of("rank-0"), run.node_of("rank-1")}
    print("", run.plan_changes(), *run.state.incidents, sep="\n")
    run.stop(num_attempts=run.log().count("starting again") + 1)
    assert ranks == {"node1", "node4"}
    assert run.plan_changes()[0] in ("rolled back", "interrupted")


def test_a_full_shared_folder_leaves_a_whole_checkpoint(small_disk, hosts, model):
    sets = (ENDLESS, "executor.weight_sync.mode=disk", "executor.checkpoint.interval_steps=2")
    run = RealJob(hosts, model, *sets, name="disk/run").queue()
    run.until_more_steps(5)
    with filled(small_disk):
        run.assert_ends("FAILED")
        status = run.status()
    print("", status["cause"], status["first_error"], run.log()[-600:], sep="\n")
    assert "free space, then the same command resumes" in status["cause"] + status["first_error"]
    run.queue().until_more_steps(3)
    run.stop(num_attempts=2)
    assert run.events(ev.RunStarted)[1].version >= 2
