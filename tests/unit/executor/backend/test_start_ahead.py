"""`start_ahead` in whole runs on stand-in engines, with a user's sandboxes, agents and the built-in repositories."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from executor.tasks.builtin import r2e_gym
from executor.tasks.tools.result import ToolResult
from libra.core import actions as act
from libra.core.errors import UserError
from libra.core.ids import EndReason, ToolStatus
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support.fake_run import FakeTrainer, plan_with, run_fake
from tests.support.virtual_time import use_virtual_time
from tests.unit.executor.backend.repair_runs import ON, repairs, run_until_signalled
from tests.unit.executor.backend.sandboxes import Sandboxes
from tests.unit.executor.tasks.agents.test_agents import train
from tests.unit.executor.tasks.tools.test_containers import docker, make  # noqa: F401

ROOT = Path(__file__).resolve().parents[4]
SYNCHRONOUS = ("max_head_offpolicyness=0", "max_concurrent_rollouts=8")


def sandboxed(folder, *sets, during=None, **settings):
    Sandboxes.live[:] = [0]
    plan = plan_with(folder, {"kind": f"{Sandboxes.__module__}:Sandboxes", **settings}, *SYNCHRONOUS, *sets)
    run = run_fake(folder, given=plan, trainer=FakeTrainer(step_s=0.05), during=during)
    assert run.outcome.error is None
    assert Sandboxes.live[-1] == 0
    assert not replay(run.outcome.attempt).difference
    return run


def actions(run, kind):
    steps = Run.open(run.outcome.attempt).steps()
    return [action for step in steps for action in step.actions if type(action) is kind]


def trained(run):
    samples = [each for batch in run.trainer.batches.values() for each in batch.samples]
    return sorted((each.trajectory_id, each.reward, each.tokens[:10].tolist()) for each in samples)


@pytest.mark.parametrize("limit", [8, 12])
def test_the_limit_counts_sandboxes_that_start_wait_run_or_close_and_batches_stay_the_same(tmp_path, limit):
    on = sandboxed(tmp_path / "on", ON, f"start_ahead.max_environments={limit}")
    assert max(Sandboxes.live) == limit
    assert len(Sandboxes.live) == 1 + 2 * 24  # Only those that were trained on were ever opened.
    assert [each.trajectory_id for each in actions(on, act.PrepareEnvironment)] == list(range(8, 24))
    assert [sorted(step["prompts"]) for step in on.steps] == [[0, 1], [2, 3], [4, 5]]
    assert Run.open(on.outcome.attempt).trajectories.dropna(subset="train_step")["prompt_tokens"].min() > 8
    off = sandboxed(tmp_path / "off")
    assert trained(on) == trained(off)


def test_without_start_ahead_an_async_reset_runs_at_admission(tmp_path):
    sandboxed(tmp_path / "off")
    assert len(Sandboxes.live) == 1 + 2 * 24  # The fetched prompts of the backlog had no sandbox.


def test_a_prompt_of_an_async_reset_that_is_too_long_costs_only_its_group(tmp_path):
    run = sandboxed(tmp_path, "workload.shuffle=false", long_task=2)
    dropped = {(each.trajectory_id, each.drop_reason) for each in actions(run, act.DropTrajectory)}
    assert dropped == {(i, "prompt_too_long") for i in range(8, 12)}
    assert sorted(run.prompts) == [0, 1, 3, 4, 5, 6]


def test_a_start_that_fails_ahead_drops_its_trajectory_at_admission(tmp_path):
    whole = sandboxed(tmp_path / "whole", ON)
    third = Run.open(whole.outcome.attempt).trajectories.set_index("trajectory_id").at[8, "prompt_id"]
    run = sandboxed(tmp_path / "broken", ON, broken_task=int(third))
    dropped = {
        (each.trajectory_id, each.drop_reason, each.reason) for each in actions(run, act.DropTrajectory)
    }
    assert dropped == {(i, "start_failed", "no such image") for i in range(8, 12)}
    assert sorted(run.prompts) == [0, 1, 3, 4, 5, 6]


def test_sandboxes_of_dropped_groups_are_closed(tmp_path):
    surplus = "policies.admission={kind: over_provision, surplus: drop, over_provision_factor: 2}"
    run = sandboxed(tmp_path, ON, surplus, "max_concurrent_rollouts=14", "start_ahead.max_environments=16")
    assert actions(run, act.DropTrajectory)
    assert max(Sandboxes.live) <= 16


def test_a_resumed_run_trains_the_prompts_that_were_waiting(tmp_path):
    async def stop(run):
        while not run.trainer.calls:
            await asyncio.sleep(0.001)
        run.backend.save_and_stop(EndReason.INTERRUPTED)

    first = sandboxed(tmp_path, ON, "total_steps=20", during=stop)
    assert first.outcome.reason is EndReason.INTERRUPTED
    steps = len(first.steps) + 2
    assert max(each.trajectory_id for each in actions(first, act.PrepareEnvironment)) >= 4 * len(
        first.prompts
    )
    resumed = sandboxed(tmp_path, ON, f"total_steps={steps}", "start_ahead.max_environments=9")
    assert sorted(resumed.prompts) == list(range(2 * steps))


def test_evaluations_stay_within_their_part_of_the_limit(tmp_path):
    sets = (ON, "start_ahead.max_environments=12", "executor.evaluation={interval_steps: 1, max_tasks: 8}")
    sets += ("executor.evaluation.environment={task_seed: 1}",)
    with pytest.raises(UserError, match=r"start_ahead\.evaluation_environments: is 0, but evaluations"):
        sandboxed(tmp_path, *sets)
    sandboxed(tmp_path, *sets, "start_ahead.evaluation_environments=2")
    assert max(Sandboxes.live) <= 12
    assert len((tmp_path / "run" / "eval.jsonl").read_text().splitlines()) == 4


def test_without_max_environments_evaluations_need_no_room_of_their_own(tmp_path):
    evaluation = "executor.evaluation={interval_steps: 1, max_tasks: 8, environment: {task_seed: 1}}"
    sandboxed(tmp_path, ON, evaluation)
    assert len((tmp_path / "run" / "eval.jsonl").read_text().splitlines()) == 4


def test_an_outside_agent_starts_ahead_and_its_first_call_waits_for_admission(tmp_path):
    run = train(tmp_path, ["once", "once"], ON, "total_steps=2")
    assert [each.trajectory_id for each in actions(run, act.PrepareEnvironment)] == [2, 3]
    rows = Run.open(run.outcome.attempt).trajectories.dropna(subset="train_step").sort_values("trajectory_id")
    assert rows["version_first"].tolist() == [0, 0, 1, 1]


def eventually(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGKILL], ids=["stop", "kill"])
@pytest.mark.parametrize("backend", ["local", "docker"])
def test_no_repository_is_left_after_a_stop_or_a_kill(tmp_path, docker, backend, sent):  # noqa: F811
    (temporary := tmp_path / "temporary").mkdir()
    environment = {"made": "digits"}
    if backend == "docker":
        environment = {"backend": "docker", "data_path": make(tmp_path).config.data_path}

    def sandboxes():
        return [*temporary.glob("libra-episodes-*/*"), *(docker / "containers").iterdir()]

    code = f"import sys; from {run_until_signalled.__module__} import run_until_signalled as run; run(*sys.argv[1:])"
    with subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path), json.dumps(environment)], cwd=ROOT, stdout=subprocess.PIPE,
        env=os.environ | {"TMPDIR": str(temporary)}, start_new_session=True, text=True,
    ) as driver:  # fmt: skip
        try:
            assert driver.stdout.readline() == "waiting\n"
            eventually(lambda: len(sandboxes()) == 2)
        finally:
            os.killpg(driver.pid, sent)
    eventually(lambda: not sandboxes() and not list(temporary.glob("libra-episodes-*")))


def test_an_episode_that_calls_no_tool_scores_as_without_a_sandbox(tmp_path, monkeypatch):
    judged = []

    async def judge(self, place):
        judged.append(place)
        return 1.0

    monkeypatch.setattr("executor.tasks.builtin.r2e_gym.RepairEpisode._judge", judge)
    run = repairs(tmp_path, {"made": "digits"}, "max_head_offpolicyness=0", "total_steps=2")
    assert [(each[0], each[1]) for each in trained(run)] == [(0, 1.0), (1, 0.0), (2, 1.0), (3, 0.0)]
    assert len(judged) == 2


def test_without_start_ahead_a_repositorys_start_is_recorded_apart_from_its_first_call(tmp_path, monkeypatch):
    open_now = r2e_gym._open

    async def open_slowly(make_workspace):
        await asyncio.sleep(1000)
        return await open_now(make_workspace)

    async def answer(self, place, call):
        return ToolResult(ToolStatus.SUCCESS, "", 0.0)

    use_virtual_time(monkeypatch)
    monkeypatch.setattr(r2e_gym, "_open", open_slowly)
    monkeypatch.setattr(r2e_gym.RepairEpisode, "_execute", answer)
    monkeypatch.setattr(r2e_gym.RepairEpisode, "_judge", lambda self, place: asyncio.sleep(0, 1.0))
    sets = (
        "start_ahead.enabled=false",
        "total_steps=1",
        "max_head_offpolicyness=0",
        "executor.tool_timeout_s=5000",
    )
    sets += ("executor.metrics_period_s=500", "executor.engines.health_period_s=500")
    record = Run.open(repairs(tmp_path, {"made": "digits"}, *sets, limit_s=1e5).outcome.attempt)
    assert record.trajectories.dropna(subset="train_step")["start_latency_s"].min() >= 1000
    assert record.turns.query("tool_name == 'shell'")["tool_latency_s"].tolist() == [pytest.approx(0, abs=1)]
