"""The Slurm launcher keeps the contract of all launchers, and knows when a node is lost."""

import asyncio

import pytest

from executor.system.launchers.base import NodeLost
from libra.core.ids import NodeId
from libra.system.slurm.commands import ask
from tests.support.launcher_contract import LauncherContract, until
from tests.support.slurm import ROOT
from tests.support.slurm_runs import SlurmRun

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("default")]


class TestOnSlurm(LauncherContract):
    @pytest.fixture
    def kind(self, allocated) -> str:
        return "slurm"

    def test_a_step_gets_the_container_and_a_clean_environment(self, on, monkeypatch):
        given = {"NCCL_DEBUG": "INFO", "SITE_A": "a", "OTHER": "b", "RANK": "5", "SLURM_NTASKS_PER_NODE": "3"}
        for name, value in (given | {"HF_TOKEN": "hf_not_for_anybody"}).items():
            monkeypatch.setenv(name, value)

        async def body():
            async with on.open("slurm={keep_env: [SITE_*], container: [env, IMAGE=ours]}"):
                step = await on.start(
                    "env", "echo $IMAGE $NCCL_DEBUG $SITE_A $OTHER $RANK $HF_TOKEN ${#HF_TOKEN}"
                )
                assert await step.wait() == 0
                assert step.log_path.read_text() == "ours INFO a <HF_TOKEN> 18\n"

        asyncio.run(body())

    def test_a_users_filters_hide_no_job(self, kind, monkeypatch):
        monkeypatch.setenv("SQUEUE_NAMES", "no-such-job")
        assert ask(["squeue", "--noheader", "--format=%i"])

    def test_a_program_on_a_dead_node_has_not_succeeded(self, on, slurm):
        async def body():
            async with on.open() as node:
                step = await on.start("doomed", "echo up; sleep 300")
                await until(step.log_tail)
                slurm.fail_node(node.name)
                assert await step.wait() != 0
                with pytest.raises(NodeLost, match=f"node {node.name} is lost"):
                    await node.take_port()
                assert on.launcher.nodes == [on.launcher.node(NodeId(0))] != [node]
                with pytest.raises(NodeLost, match=f"no spare node to take the place of {node.name}"):
                    on.launcher.node(NodeId(1))

        asyncio.run(body())

    def test_a_silent_node_is_lost_though_slurm_finds_it_well(self, on, slurm, allocated):
        async def body():
            async with on.open("executor.heartbeat_timeout_s=3") as node:
                step = await on.start("doomed", "echo up; sleep 300")
                await until(step.log_tail)
                for process in SlurmRun(slurm, on.folder, allocated).processes():
                    if process.environ().get("SLURMD_NODENAME") == node.name:
                        process.suspend()
                assert await step.wait() == 137
                assert on.reported == [f"node {node.name} is lost: no heartbeat for 3 s"]
                assert "down" not in ask(["sinfo", "-h", "-o", "%T"])
                await until(lambda: node.name not in slurm.steps(allocated).values())
            await until(lambda: not slurm.steps(allocated))

        asyncio.run(body())

    def test_steps_that_a_run_has_left_go_when_it_begins_again_and_no_others(self, on):
        async def body():
            async with on.open(owner="another"):
                others = await on.start("others", "echo up; sleep 300")
                async with on.open():
                    left = await on.start("left", "echo up; sleep 300")
                    await until(lambda: left.log_tail() and others.log_tail())
                    for node in on.launcher.nodes:
                        node._beating.cancel()  # A live driver would cancel the next one's steps too.
                    async with on.open():
                        assert await left.wait() != 0
                assert others.returncode is None
                assert any("a dead driver of this run had left" in line for line in on.reported)

        asyncio.run(body())


def test_check_gives_a_verdict_on_everything_in_an_allocation(slurm, allocated, model, tmp_path):
    words = ["--launcher=slurm", f"--set=executor.model_path={model}", "--out", tmp_path / "run"]
    done = slurm.executor("check", ROOT / "experiments/executor_cipher_cpu.yaml", *words)
    assert done.returncode == 0, done.stderr
    print(done.stdout)
    lines = {line[:12].strip(): line[13:] for line in done.stdout.splitlines()}
    for subject in ("versions", "disk", "nodes", "model files", "ports", "memory fit"):
        assert lines[subject].startswith("ok: ")
    assert lines["collective"].startswith("ok: gloo all-reduce of 16 MiB over 2 nodes")
    assert not slurm.steps(allocated)
    assert list(tmp_path.iterdir()) == [model]
