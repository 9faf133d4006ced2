"""What `executor.run` does when its driver is killed, interrupted or stopped."""

import sys

import pytest

import executor
from executor.api import train
from executor.storage.run_state import RunState
from libra.core.errors import ResultWarning, UserError

BEGINS = """
import os, pathlib, signal, sys, time
from executor.storage.run_state import RunState, stop_requested
root = pathlib.Path(sys.argv[-1])
root.mkdir(exist_ok=True)
RunState("running", step=2, total_steps=9).write(root)
print("step 2/9", flush=True)
"""
STOPS = 'RunState("stopped", step=2, total_steps=9, exit_status=130).write(root); sys.exit(130)'


@pytest.fixture
def run_driver(tmp_path, monkeypatch):
    """Calls `executor.run` with a driver that makes two steps, and then runs this code."""

    def call(code):
        monkeypatch.setattr(train, "module_command", lambda *_: [sys.executable, "-c", BEGINS + code])
        return executor.run({"name": "job"}, out=tmp_path / "run")

    return call


@pytest.mark.parametrize(
    ("code", "number"),
    [("os.kill(os.getpid(), 9)", 9), ("os.kill(os.getpid(), 14)", 14), ("os.kill(os.getppid(), 9)", 9)],
    ids=["the driver", "another signal", "its guard"],
)
def test_a_killed_driver_is_reported_as_killed(run_driver, tmp_path, code, number):
    with pytest.raises(
        UserError, match=f"the driver was killed by signal {number} .*same call resumes"
    ) as raised:
        run_driver(code)
    assert "step 2/9" not in str(raised.value)
    assert (tmp_path / "run.job/job.yaml").is_file()


def test_a_driver_that_the_watchdog_killed_has_its_reason(run_driver):
    hung = 'RunState("failed", exit_status=137, first_error="it hung").write(root); print("error: it hung")'
    with pytest.raises(UserError, match=r"^it hung$"):
        run_driver(f"{hung}; os.kill(os.getpid(), 9)")


def test_an_interrupt_is_raised_once_the_run_has_stopped(run_driver, tmp_path, monkeypatch):
    def interrupt(line):
        if line == "step 2/9":
            raise KeyboardInterrupt

    monkeypatch.setattr(train, "_say", interrupt)
    with pytest.raises(KeyboardInterrupt, match="the same call resumes"):
        run_driver(f"while stop_requested(root) != 'save': time.sleep(0.01)\n{STOPS}")
    assert RunState.read(tmp_path / "run").phase == "stopped"
    assert (tmp_path / "run.job/job.yaml").is_file()


def test_a_run_that_was_stopped_from_elsewhere_is_returned_with_a_warning(run_driver):
    with pytest.warns(ResultWarning, match="stopped at step 2 of 9") as caught:
        stopped = run_driver(STOPS)
    assert stopped.warnings == ["the run has made only 2 of its 9 steps"]
    assert caught[0].filename == __file__
