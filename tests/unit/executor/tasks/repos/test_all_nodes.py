"""Episodes on several nodes. Here each node is a server process of this machine; tests/real/slurm has real hosts."""

import asyncio
import contextlib
import os
import signal

import numpy as np
import psutil
import pytest

from executor.system.launchers.base import NodeLost
from executor.system.launchers.local import LocalLauncher
from executor.tasks.builtin.r2e_gym import R2EGym
from executor.tasks.environments.base import call_tool
from executor.tasks.environments.failures import failure_of
from executor.tasks.environments.registry import find_environment
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.sandbox import slots_by_cores
from libra.config.tasks.coding import R2EGymConfig
from libra.config.tasks.parts import SandboxConfig
from libra.core import events as ev
from libra.core.ids import ToolStatus
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support import fake_run
from tests.support.agents import call, play, repair


class Node(LocalLauncher):
    def __init__(self, name):
        super().__init__("127.0.0.1", fake_run.EnginesConfig().ports)
        self.name = name

    @property
    def server(self):
        return self._agent._helpers[-1]


class Cluster(Node):
    """Its first node also stands for all of a plan's."""

    def __init__(self, count):
        super().__init__("n0")
        self.all = [self, *(Node(f"n{number}") for number in range(1, count))]
        self.nodes = list(self.all)

    def lose(self, node):
        self.nodes.remove(node)
        node.server.kill()

    def close(self):
        for node in self.all:
            LocalLauncher.close(node)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    with contextlib.closing(Cluster(2)) as nodes:
        yield nodes


def on(cluster, body, **settings):
    environment = R2EGym(R2EGymConfig(**({"all_nodes": True, "max_turns": 9, "num_tasks": 2} | settings)))

    async def run():
        environment.use_launcher(cluster)
        try:
            return await body(environment)
        finally:
            await environment.close()

    return asyncio.run(run())


def episode_of(environment, group):
    return environment.reset(environment.tasks[0], np.random.default_rng(group))


async def shell(episode, command="true", limit_s=200):
    return await call_tool(episode.step(call("shell", command=command), ()), limit_s)


def node_of(episode):
    return episode._place._link.node


def test_repairs_earn_their_rewards_and_leave_nothing(cluster, tmp_path):
    async def body(environment):
        first, second = environment.tasks
        right, wrong = repair(first.text), repair(second.text, right=False)
        return await asyncio.gather(play(environment, first, right), play(environment, second, wrong))

    (right, results), (wrong, _) = on(cluster, body)
    assert (right, wrong) == (1, 0)
    assert [(each.status, each.exit_code) for each in results] == [(ToolStatus.SUCCESS, 0)] * 3
    assert [node.server.wait() for node in cluster.nodes] == [0, 0]
    assert list((tmp_path / "tmp").iterdir()) == []


def test_a_lost_node_costs_only_its_groups_and_a_dead_server_is_replaced(cluster):
    async def body(environment):
        episodes = [episode_of(environment, group) for group in (0, 0, 1, 1)]
        await asyncio.gather(*(shell(each, "echo kept > note") for each in episodes))
        lost, _, alive, _ = nodes = list(map(node_of, episodes))
        assert nodes == [lost, lost, alive, alive]
        assert lost is not alive
        running = asyncio.create_task(shell(episodes[0], "sleep 80"))
        await asyncio.sleep(0)
        cluster.lose(lost)
        with pytest.raises(EnvironmentFailed) as failure:
            await running
        assert failure_of(failure.value, "turn").ending == "node_lost"
        with pytest.raises(NodeLost):
            await episodes[1].step("done", ()).final_reward()
        assert (await shell(episodes[2], "cat note")).payload == "kept\n"
        again = episode_of(environment, 0)
        await shell(again)
        assert node_of(again) is alive

        alive.server.kill()
        with pytest.raises(EnvironmentFailed, match="the server of its repositories ended") as failure:
            await shell(episodes[2])
        assert failure_of(failure.value, "turn").ending == ""
        alive.server.wait()
        assert (await shell(episode_of(environment, 2))).status is ToolStatus.SUCCESS

    on(cluster, body)


@pytest.mark.parametrize(("of_job", "at_once"), [(0, 4), (3, 3)])
def test_commands_wait_for_the_slots_of_their_node_and_of_the_job(cluster, of_job, at_once):
    async def body(environment):
        episodes = [episode_of(environment, group) for group in range(6)]
        await asyncio.gather(*(each.start_sandbox() for each in episodes))
        calls = [asyncio.create_task(shell(each, "sleep 80")) for each in episodes]
        for _ in range(50):
            await asyncio.sleep(0)
        sent = sum(link.channel.num_pending for link in environment._pool._links.values())
        for each in calls:
            each.cancel()
        await asyncio.wait(calls)
        assert (await shell(episodes[0], "echo free")).payload == "free\n"
        return sent

    assert on(cluster, body, slots_per_node=2, sandbox=SandboxConfig(90, max_concurrent=of_job)) == at_once


def test_only_a_limit_that_the_job_sets_holds_for_all_nodes():
    def limit(**sandbox):
        return find_environment({"kind": "r2e_gym", "all_nodes": True, "sandbox": sandbox}).config.sandbox

    assert (limit(time_limit_s=5).max_concurrent, limit(max_concurrent=8).max_concurrent) == (0, 8)


@pytest.mark.parametrize(
    ("in_view", "granted", "slots"), [(128, "", 96), (128, "16", 12), (4, "16", 3), (1, "", 1)]
)
def test_a_nodes_slots_follow_the_jobs_cores(monkeypatch, in_view, granted, slots):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(in_view))
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", granted)
    assert slots_by_cores() == slots


def test_a_server_cleans_up_when_its_job_is_ended(cluster, tmp_path):
    async def body(environment):
        episode = episode_of(environment, 0)
        await shell(episode)
        running = asyncio.create_task(shell(episode, "sleep 80"))
        server = node_of(episode).server
        while not (commands := psutil.Process(server.pid).children(recursive=True)):
            await asyncio.sleep(0.01)
        server.send_signal(signal.SIGTERM)
        await asyncio.gather(running, return_exceptions=True)
        assert await asyncio.to_thread(server.wait) == 0
        assert not commands[0].is_running()
        assert list((tmp_path / "tmp").iterdir()) == []

    on(cluster, body)


def test_a_node_without_the_runtime_is_left_out_with_its_reason(cluster, tmp_path, caplog):
    (tmp_path / "tasks.jsonl").write_text(
        '{"docker_image": "a", "problem_statement": "b", "expected_output_json": "{\\"c\\": \\"PASSED\\"}"}'
    )
    absent = find_environment({"kind": "r2e_gym", "container": {"probe": ["no-runtime"]}}).config.container
    settings = {"backend": "docker", "container": absent, "data_path": str(tmp_path / "tasks.jsonl")}
    with pytest.raises(EnvironmentFailed, match=r"no node can run commands: n\d: .*docker is not installed"):
        on(cluster, lambda environment: shell(episode_of(environment, 0)), **settings)
    assert "warning: n1 runs no episode's commands" in caplog.text


def test_a_run_samples_the_groups_of_a_lost_node_again(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(fake_run, "this_machine", lambda: cluster)
    task = {
        "kind": "r2e_gym",
        "made": "digits",
        "num_tasks": 6,
        "max_turns": 2,
        "chat": False,
        "all_nodes": True,
    }
    task |= {"bare_command": "true", "max_turn_tokens": 1, "slots_per_node": 4}
    sets = (
        "n_samples=2",
        "batch_size=4",
        "max_concurrent_rollouts=4",
        "policies.recovery.max_failure_rate=0",
    )
    plan = fake_run.plan_with(tmp_path, task, *sets, "heterogeneous_rollout.max_model_len=512",
                              "executor.trainer.max_seq_length_tokens=512")  # fmt: skip

    async def lose_a_busy_node(run):
        while not any(len(each.turns) == 1 and each.turn for each in run.backend.store._episodes.values()):
            await asyncio.sleep(0)
        link = next(link for link in plan.environment._pool._links.values() if link.groups)
        cluster.lose(link.node)

    engine = fake_run.FakeConfig(max_model_len=512, vocab_size=128)
    run = fake_run.run_fake(tmp_path, given=plan, during=lose_a_busy_node, fake=engine, limit_s=120)
    assert len(run.prompts) == len(set(run.prompts)) == 6
    assert [len(batch.samples) for batch in run.trainer.batches.values()] == [4] * 3
    (attempt,) = (run.root / "attempts").iterdir()
    failed = [step.event for step in Run.open(attempt).steps() if getattr(step.event, "error", "")]
    assert {(type(each), each.ending) for each in failed} == {(ev.TrajectoryFinished, "node_lost")}
    assert not replay(attempt).difference
