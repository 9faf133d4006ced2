"""Episodes in real Apptainer on the separate hosts of a job."""

import contextlib
import signal

import psutil
import pytest

from libra.core import events as ev
from tests.real.slurm.hosts import why_unavailable
from tests.support.apptainer import REPAIR
from tests.support.container_job import hosts_with_apptainer, with_task
from tests.support.slurm import NODES, until
from tests.support.stand_in_run import StandInRun

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(1200),
    pytest.mark.filterwarnings("default"),
    pytest.mark.skipif(bool(why_unavailable()), reason="the test cluster needs root and Slurm"),
]
STEPS = 6


def containers(hosts, node):
    return [path for path in hosts.local_path(node, "/tmp/scratch").glob("libra-episodes-*/*/libra-*")]


def runs_a_command(hosts, node):
    """A container has process ids of its own, so its commands are only descendants of the node's processes."""
    own = {each.pid for each in hosts.processes(node)}
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.cmdline() == ["sleep", "1"] and own & {each.pid for each in process.parents()}:
                return True
    return False


def test_a_job_outlives_a_node_and_its_killed_driver_leaves_nothing(model):
    with hosts_with_apptainer() as hosts:
        run = StandInRun(hosts, hosts.shared, model.rename(hosts.shared / "model"))
        with_task(run.experiment, bare_command=f"sleep 1; {REPAIR}", slots_per_node=2)
        run.allow()
        sets = (
            "slurm.nodes=4",
            f"total_steps={STEPS}",
            "workload.max_prompts=32",
            "n_samples=2",
            "batch_size=8",
        )
        sets += ("max_concurrent_rollouts=8", "policies.recovery.max_failure_rate=0")
        run.queue(*sets, "executor.checkpoint.interval_steps=1")
        # Before the first step, the containers may be those that try each node's runtime.
        run.until(lambda: run.steps() and all(containers(hosts, node) for node in NODES))
        assert run.node_of("replica-0") == "node2"  # The loss of a trainer's node would restart the run.
        run.until(
            lambda: runs_a_command(hosts, "node2")
        )  # A container that is still starting would just move.
        hosts.fail_node("node2")
        live = [node for node in NODES if node != "node2"]

        # The step that met the loss must have its checkpoint, or the resumed run takes it again.
        kept = len(run.steps()) + 2
        run.until(lambda: len(run.steps()) >= kept and sum(bool(containers(hosts, n)) for n in live) > 1)
        run.signal_driver(signal.SIGKILL)
        until(
            lambda: not hosts.processes(*live),
            180,
            lambda: str([p.cmdline() for p in hosts.processes(*live)]),
        )
        for node in live:
            assert list(hosts.local_path(node, "/tmp/scratch").glob("libra-episodes-*")) == []
            assert [path for path in hosts.shared.glob(f"home/.apptainer/instances/*/{node}/*/*")] == []

        hosts.boot("node2")
        hosts.until_idle()
        run.queue()
        until(lambda: run.job.has_ended, 900, run.log)
        # A reaper goes on for 62 s to remove a container that was still starting at the end.
        until(lambda: not run.processes(), 120, lambda: str(run.processes()))
        run.assert_ends("COMPLETED", 0)
        prompts = [prompt for row in run.steps() for prompt in row["prompts"]]
        assert len(prompts) == len(set(prompts)) == STEPS * 4
        assert {row["reward_mean"] for row in run.steps()} == {1.0}
        assert sum(row["endings"].get("node_lost", 0) for row in run.steps()) > 0
        assert not [
            each for each in run.events(ev.TrajectoryFinished) if each.error and each.ending != "node_lost"
        ]
