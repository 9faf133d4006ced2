"""A driver that hangs ends, a wait that does not end names itself, and a full disk leaves a whole checkpoint."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from executor.runtime import driver
from executor.startup.checks import preflight
from executor.storage.run_state import RunState
from executor.trainer.batch import TrainBatch
from executor.trainer.client import TrainerClient, TrainerLost
from libra.core.errors import UserError
from libra.core.events import TrajectoryFinished
from libra.core.ids import EndReason
from libra.record.reader import Run
from tests.support.fake_run import plan_with, run_fake
from tests.support.troubles import Stuck, StuckConfig
from tests.support.virtual_time import use_virtual_time

ROOT = Path(__file__).resolve().parents[3]
WATCHED = """
import os, re, sys, time
from pathlib import Path
from executor.system import liveness
from executor.storage.run_state import RunState

def score():
    re.match("(a+)+b", "a" * 64)  # never releases the interpreter's lock

root = Path(sys.argv[1])
RunState("running", pid=os.getpid()).write(root)
liveness.watch_this_process(root / "status.json", "the.log", 1.0)
liveness.expect("step 7")
print(flush=True)
for _ in range(int(sys.argv[2])):
    time.sleep(0.05)
    liveness.still_working()
if not int(sys.argv[2]):
    score()
"""


def watched(folder, beats):
    argv = [sys.executable, "-c", WATCHED, str(folder), str(beats)]
    pipe = subprocess.PIPE
    return subprocess.Popen(argv, cwd=ROOT, stdout=pipe, stderr=pipe, text=True, start_new_session=True)


def test_a_hung_driver_is_killed_with_its_stage_and_its_stacks(tmp_path):
    with watched(tmp_path, 0) as process:
        try:
            said = process.communicate(timeout=120)[1]
        finally:
            process.kill()
    assert process.returncode == -signal.SIGKILL
    assert "in score" in said
    state = RunState.read(tmp_path)
    assert (state.phase, state.exit_status) == ("failed", 137)
    assert state.first_error.startswith("driver: no progress for 1 s during step 7")
    assert "the.log" in state.first_error
    assert said.endswith(f"error: {state.first_error}\n")


def test_a_suspended_job_is_no_hang_and_the_watcher_ends_with_the_driver(tmp_path):
    with watched(tmp_path, 30) as process:
        process.stdout.readline()
        assert len(psutil.Process(process.pid).children()) == 1
        os.killpg(process.pid, signal.SIGSTOP)
        time.sleep(1.5)
        os.killpg(process.pid, signal.SIGCONT)
        assert process.communicate(timeout=120)[1] == ""  # The watcher holds this pipe too.
    assert process.returncode == 0


def test_a_reward_that_hangs_once_is_tried_again(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    plan = plan_with(tmp_path, {"kind": "tests.support.troubles:Stuck"}, "executor.score_timeout_s=0.05")
    run = run_fake(tmp_path, given=plan)
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
    events = [step.event for step in Run.open(run.outcome.attempt).steps()]
    assert {event.reward for event in events if isinstance(event, TrajectoryFinished)} == {1.0}
    assert "took more than executor.score_timeout_s, 0.05 s" in (run.root / "logs/warnings.log").read_text()


def test_a_task_that_ignores_its_cancellation_does_not_hold_up_the_end(tmp_path, monkeypatch, caplog):
    async def deaf():
        try:
            await asyncio.sleep(1000)
        except asyncio.CancelledError:
            await asyncio.sleep(1000)

    monkeypatch.setattr(driver, "CANCEL_S", 0.05)
    run = run_fake(tmp_path, on_driver=lambda run: run.driver.spawn(deaf(), "trajectory 5"))
    assert run.outcome.reason is EndReason.STEPS_DONE
    assert "did not end within 0.05 s: " in caplog.text
    assert "trajectory 5" in caplog.text


def test_an_environments_preflight_and_close_have_deadlines(monkeypatch, caplog):
    class Silent(Stuck):
        async def preflight(self):
            await asyncio.Event().wait()

        close = preflight

    monkeypatch.setattr(preflight, "PREFLIGHT_S", 0.01)
    monkeypatch.setattr(preflight, "close_environment", partial(preflight.close_environment, limit_s=0.01))
    with pytest.raises(UserError, match=r"Silent\.preflight took more than 0\.01 s"):
        preflight.look_at_environment(Silent(StuckConfig()))
    assert "Silent.close did not end within 0.01 s" in caplog.text


@pytest.mark.parametrize("num_sizes", [4, pytest.param(28, marks=pytest.mark.soak)])
def test_a_full_disk_stops_the_run_and_its_checkpoint_resumes(tmp_path, num_sizes):
    """On a real file system of 8 MiB, which only the test's process sees."""
    if shutil.which("bwrap") is None:
        pytest.skip("no bwrap")
    (disk := tmp_path / "disk").mkdir()
    argv = ["bwrap", "--die-with-parent", "--dev-bind", "/", "/", "--size", str(8 << 20), "--tmpfs", disk]
    argv += [sys.executable, "-m", "tests.support.troubles", disk, str(num_sizes)]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr[-3000:]
    results = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(results) == num_sizes
    for result in results:
        assert result["status"] == 1, result
        assert "No space left on device" in result["why"], result
        assert "\n" not in result["why"]
        assert result["saved"] >= 2
        assert result["held_by_open_files"] == 0
        assert result["trained"] == result["recorded"] == list(range(64))


def test_a_trainer_that_answers_heartbeats_but_never_ends_its_step_is_lost():
    async def answer(request):
        if request.match_info["name"] == "step":
            await asyncio.sleep(1000)
        return web.json_response({"version": 0, "notes": []})

    async def body():
        app = web.Application()
        app.router.add_post("/{name}", answer)
        async with TestServer(app) as server, TrainerClient(f"http://127.0.0.1:{server.port}") as client:
            client.logs, client.command_limit_s = "logs/trainer_rank*.log", 0.05
            assert await client.wait_ready() == 0
            for wait in (client.step(TrainBatch(()), 1), client.watch()):
                with pytest.raises(
                    TrainerLost, match=r"step took more than .*, 0\.05 s; see logs/trainer_rank"
                ):
                    await wait

    asyncio.run(body())
