"""On every backend, an agent's mistake earns no more than a wrong answer, and a machine's fault earns nothing."""

import asyncio
import contextlib
import os
import shutil
import subprocess

import pytest

from executor.tasks.builtin.code_agent import CodeAgent
from executor.tasks.environments.registry import find_environment
from executor.tasks.tools.result import EnvironmentFailed
from executor.tasks.tools.sandbox import Sandbox
from libra.config.tasks.coding import CodeAgentConfig
from tests.support import apptainer, failures, fake_run, scripted
from tests.support.agents import call, play
from tests.support.apptainer import REPAIR
from tests.support.confinement import require_containment
from tests.support.failures import IN_REAL_CONTAINERS, MISTAKES, WRONG
from tests.support.quiz_runs import dropped_for_errors
from tests.unit.executor.tasks.repos.test_all_nodes import cluster  # noqa: F401 - a fixture
from tests.unit.executor.tasks.tools.test_containers import docker  # noqa: F401 - a fixture


def task_on(backend, request, folder):
    if backend in ("apptainer", "docker"):
        home = request.getfixturevalue("site" if backend == "apptainer" else "docker")
        return failures.container_task(home, backend)
    if backend == "agent":
        return failures.agent_task(folder)
    if backend == "agent with its own limit":
        return failures.agent_task(folder, command_s=failures.TIME_LIMIT_S) | {"timeout_s": 200}
    require_containment()
    if backend == "all_nodes":
        nodes = request.getfixturevalue("cluster")
        request.getfixturevalue("monkeypatch").setattr(fake_run, "this_machine", lambda: nodes)
        return failures.local_task(folder) | {"all_nodes": True, "slots_per_node": 8}
    return failures.local_task(folder)


@pytest.mark.parametrize(
    "backend",
    ["local", "all_nodes", "docker", "apptainer", "agent", "agent with its own limit"],
)
def test_a_mistake_earns_no_more_than_a_wrong_answer(tmp_path, request, backend):
    mistakes = MISTAKES | (IN_REAL_CONTAINERS if backend == "apptainer" else {})
    commands = {"repairs": REPAIR, "is wrong": WRONG, **mistakes}
    task = task_on(backend, request, tmp_path)
    run, samples = failures.train_on(tmp_path, task, [*commands.values()], *scripted.RARE_POLLS)
    assert dropped_for_errors(run.steps[0]) == {}
    rewards = {name: samples[command].reward for name, command in commands.items()}
    assert rewards == dict.fromkeys(commands, 0) | {"repairs": 1}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_program_that_makes_a_mistake_earns_nothing(name):
    require_containment()
    agent = CodeAgent(CodeAgentConfig(max_turns=1, case_time_limit_s=0.2, cases_time_limit_s=60))
    turn = call("submit", code=f"import os\nos.system({MISTAKES[name]!r})")
    assert asyncio.run(play(agent, agent.tasks[0], [turn]))[0] == 0


def test_an_agent_that_runs_out_of_time_gets_the_limit_reward(tmp_path):
    commands = [REPAIR, MISTAKES["hangs"]]
    task = failures.agent_task(tmp_path)
    run, samples = failures.train_on(
        tmp_path, task, commands, "executor.limit_reward=-1", *scripted.RARE_POLLS
    )
    assert [samples[each].reward for each in commands] == [1, -1]
    # The first group is sampled again, since no later call shows that its timeout is no outage.
    assert (run.steps[0]["limits"], run.steps[0]["dropped"]) == ({"time": 1}, {"requeued": 2})
    assert run.steps[0]["endings"] == {"answer": 2, "interrupted": 1, "time": 1}


def test_a_reward_that_was_posted_stands(tmp_path, caplog):
    task = failures.agent_task(tmp_path, posts=0.5)
    commands = [MISTAKES[name] for name in ("hangs", "deletes its folder", "floods its output")]
    run, samples = failures.train_on(tmp_path, task, commands, *scripted.RARE_POLLS)
    assert [samples[each].reward for each in commands] == [0.5] * 3
    assert (run.steps[0]["limits"], run.steps[0]["endings"]) == ({}, {"time": 1, "answer": 1, "context": 1})
    assert "an agent failed after it posted its reward, which stands" in caplog.text


@pytest.mark.parametrize("fault", failures.AGENT_FAULTS)
def test_an_agents_machine_fault_is_not_scored(tmp_path, fault):
    task, script = failures.agent_task(tmp_path, fault=fault), scripted.in_turns(f"<shell>{REPAIR}</shell>")
    run = scripted.train(
        tmp_path,
        task | {"timeout_s": 200},
        script,
        "policies.recovery.failure_window=4",
        "executor.outage_limit_s=0",
    )
    assert "episodes have been failing" in str(run.outcome.error)
    assert not run.trainer.batches


@pytest.mark.parametrize("fault", ["the container is removed", *failures.RUNTIME_FAULTS])
@pytest.mark.parametrize("backend", ["docker", "apptainer"])
def test_a_runtimes_fault_is_not_scored_as_a_wrong_answer(tmp_path, request, monkeypatch, backend, fault):
    task = task_on(backend, request, tmp_path) | ({"tests_time_limit_s": 1} if "hang" in fault else {})
    environment = find_environment(task).make()
    shim = f'#!/bin/sh\nseen={tmp_path}/seen\n. {tmp_path}/fault\nexec {shutil.which(backend)} "$@"\n'
    apptainer.write_program(tmp_path / "shim" / backend, shim)
    (tmp_path / "fault").touch()
    monkeypatch.setenv("PATH", f"{tmp_path}/shim:{os.environ['PATH']}")

    async def repair_and_submit():
        episode = environment.reset(environment.tasks[0], None)
        await episode.step(call("shell", command=REPAIR), ()).call()
        if fault in failures.RUNTIME_FAULTS:
            spares_removal = 'case "$1 $2" in rm* | "instance stop") return ;; esac'
            (tmp_path / "fault").write_text(f"{spares_removal}\n{failures.RUNTIME_FAULTS[fault]}\n")
        else:
            removal = episode._place._command_line(environment._runtime.commands.end)
            await asyncio.to_thread(subprocess.run, removal, check=True, capture_output=True)
        with contextlib.suppress(EnvironmentFailed):
            return await episode.step("done", ()).final_reward()

    reward = apptainer.closing(environment, repair_and_submit())
    assert reward == (1 if fault == "the tests are killed once" else None)


def test_a_full_disk_is_not_scored(tmp_path, monkeypatch):
    environment = find_environment(failures.local_task(tmp_path)).make()
    (tmp_path / "hidden/test_1.sh").write_text("echo 'No space left on device'; exit 2")
    usage = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    with pytest.raises(EnvironmentFailed, match="the disk is full"):
        apptainer.run_commands(environment, REPAIR)


@pytest.mark.parametrize(("is_agents", "reward"), [(True, 0), (False, None)])
def test_a_folder_that_vanishes_is_scored_only_if_the_agent_deleted_it(
    tmp_path, monkeypatch, is_agents, reward
):
    run = Sandbox.run

    async def without_mounts(sandbox, argv, *, folder, **options):
        """Delete the whole folder, as a command can where the machine allows no mount namespace."""
        result = await run(sandbox, argv, folder=folder, **options)
        if argv[-1] == "true deletes":
            shutil.rmtree(folder)
        return result

    monkeypatch.setattr(Sandbox, "run", without_mounts)
    environment = find_environment(failures.local_task(tmp_path)).make()

    async def act_and_submit():
        episode = environment.reset(environment.tasks[0], None)
        await episode.step(call("shell", command="true deletes" if is_agents else "true"), ()).call()
        shutil.rmtree(episode._place._workspace.path, ignore_errors=True)
        with contextlib.suppress(EnvironmentFailed):
            return await episode.step("done", ()).final_reward()

    assert apptainer.closing(environment, act_and_submit()) == reward
