"""No failure of W&B or TensorBoard ends or delays a run."""

import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.machinery import ModuleSpec
from unittest import mock

import pytest

from executor.monitoring import dashboards
from libra.system.import_paths import import_path
from tests.support.fake_fleet import for_both, run_fake_fleet
from tests.support.fake_run import FakeTrainer, run_fake

WANDB = "executor.logging.wandb.project=trial"
CALLS = ["init", "init.return_value.define_metric", "init.return_value.log", "init.return_value.finish"]


@pytest.fixture
def wandb(monkeypatch):
    module = mock.MagicMock(__spec__=ModuleSpec("wandb", None, origin="mock"))
    monkeypatch.setitem(sys.modules, "wandb", module)
    monkeypatch.setattr(os, "environ", os.environ.copy())
    return module


def warnings_of(run, name):
    return [line for line in run.said if f"warning: {name}" in line]


@pytest.mark.parametrize("call", CALLS)
def test_an_error_of_wandb_is_one_warning(tmp_path, wandb, call):
    wandb.configure_mock(**{f"{call}.side_effect": BrokenPipeError("its service has died")})
    run = run_fake(tmp_path, WANDB)
    assert (len(run.steps), run.outcome.error) == (3, None)
    assert ["its service has died" in line for line in warnings_of(run, "W&B")] == [True]


@pytest.mark.parametrize("call", CALLS)
def test_a_call_of_wandb_that_hangs_holds_up_nothing(tmp_path, wandb, monkeypatch, call):
    monkeypatch.setattr(dashboards, "_UPLOAD_S", 0.01)
    ended = threading.Event()
    wandb.configure_mock(**{f"{call}.side_effect": lambda *_, **__: ended.wait() and mock.DEFAULT})
    run = run_fake(tmp_path, WANDB)
    ended.set()
    assert len(run.steps) == 3
    assert "did not finish" in warnings_of(run, "W&B")[0]


def test_an_outage_at_a_resume_is_written_offline_with_all_steps(tmp_path, wandb):
    run_fake(tmp_path, WANDB, trainer=FakeTrainer(fail_at=3))
    offline = mock.Mock()
    wandb.init.side_effect = [TimeoutError("HTTP 503"), offline]
    run = run_fake(tmp_path, WANDB)
    assert wandb.init.call_args.kwargs["mode"] == "offline"
    rows = [call.args[0] for call in offline.log.call_args_list]
    assert [row["step"] for row in rows if "train/reward_mean" in row] == [1, 2, 3]
    assert "written offline (HTTP 503)" in warnings_of(run, "W&B")[0]


def test_a_fleet_trains_without_wandb(tmp_path, wandb):
    wandb.init.side_effect = OSError("down")
    run = run_fake_fleet(tmp_path, "disjoint", *for_both(WANDB, "total_steps=1"))
    assert [len(run.steps(name)) for name in "ab"] == [1, 1]


@pytest.mark.parametrize("num_writes", [0, 3])
def test_an_error_of_tensorboard_is_one_warning(tmp_path, monkeypatch, num_writes):
    file = mock.Mock(
        **{"write.side_effect": [None] * num_writes + [OSError("quota")], "close.side_effect": OSError}
    )
    monkeypatch.setattr(pytest.importorskip("tensorboardX"), "RecordWriter", lambda path: file)
    run = run_fake(tmp_path, "executor.logging.tensorboard=true")
    assert (len(run.steps), run.outcome.error, len(warnings_of(run, "TensorBoard"))) == (3, None, 1)


class Down(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.send_error(503)

    def log_message(self, *_):
        pass


@pytest.mark.real
def test_the_real_client_lets_a_run_and_its_process_end_while_the_server_is_down(tmp_path):
    pytest.importorskip("wandb")
    code = (
        "import pathlib, sys; from tests.support.fake_run import run_fake\n"
        f"run = run_fake(pathlib.Path.cwd(), {WANDB!r}, sys.argv[1], limit_s=300); print(len(run.steps))"
    )
    with ThreadingHTTPServer(("127.0.0.1", 0), Down) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": os.pathsep.join([import_path(), *sys.path]),
            "HOME": str(tmp_path),
            "WANDB_BASE_URL": f"http://127.0.0.1:{server.server_port}",
            "WANDB_API_KEY": "0" * 40,
            "WANDB_INIT_TIMEOUT": "2",
        }
        argv = [sys.executable, "-c", code, "executor.engines.extra_args=[--hf-token=Marked77]"]
        done = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300)
        server.shutdown()
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "3"), done.stderr
    files = [file for file in (tmp_path / "run/wandb").rglob("*") if file.is_file()]
    assert any(file.suffix == ".wandb" and b"reward_mean" in file.read_bytes() for file in files)
    assert not [file for file in files if b"Marked77" in file.read_bytes()]
