"""The phase `trl` runs without Liger where it must, and its ratio then never passes for one with Liger."""

import dataclasses
import importlib.machinery
import json
import os
import sys
from concurrent.futures import Executor, Future
from concurrent.futures.process import BrokenProcessPool
from types import SimpleNamespace
from unittest import mock

import pytest

from benchmarks.gpu.__main__ import parser
from benchmarks.gpu.plan import SMALL
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.whole_run import peer, trl_steps

TIMED = {"step_s": 2.0, "trained_tokens_per_s": 100.0}


class Clock(Progress):
    elapsed_s = 0.0


class InProcess(Executor):
    def submit(self, function, /, *args):
        done = Future()
        done.set_result(None if function is os._exit else function(*args))
        return done


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A GPU host with both packages and Libra's result. `steps[liger]` lists TRL's rows and errors."""
    host = SimpleNamespace(steps={True: [TIMED], False: [TIMED]}, attempts=[], is_gpu=True, start_s=10.0)
    clock = Clock()

    class Steps:
        def __init__(self, _job, _folder, _lora, _sleeps, liger):
            host.attempts.append(liger)
            clock.elapsed_s += host.start_s
            self.start, self._rows = {"first_step_s": 30.0}, host.steps[liger]

        def candidates(self, _sizes):
            for row in self._rows:
                if isinstance(row, Exception):
                    raise row
                yield row

    def run(*options):
        args = parser().parse_args(["--out", str(tmp_path), "--phases=trl", "--phase-limit=300", *options])
        peer.run_trl(args, SMALL.job, tmp_path, clock)

    for name in ("trl", "liger_kernel"):
        spec = importlib.machinery.ModuleSpec(name, None)
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(__spec__=spec))
    monkeypatch.setattr(peer, "Steps", Steps)
    monkeypatch.setattr(peer, "own_process", InProcess)
    monkeypatch.setattr(peer, "find_device", lambda: host)
    monkeypatch.setattr(peer, "write_random_model", lambda *_: None)
    measured = {"trained_tokens_per_s": 150.0, "first_step_s": 20.0}
    ours = {"model_shape": "tiny", "job": dataclasses.asdict(SMALL.job), "measured": measured}
    (tmp_path / "e2e.json").write_text(json.dumps(ours))
    host.run, host.result = run, lambda: json.loads((tmp_path / "trl.json").read_text())
    return host


def assert_ran_without_liger(host, output, reason):
    result, lines = host.result(), output.splitlines()
    assert "libra_over_trl" not in result
    assert result["libra_over_trl_without_liger"] == 1.5
    assert reason in result["without_liger"]
    assert lines[-4].endswith(f"starting TRL without Liger, because {result['without_liger']}")
    assert lines[-2].endswith("trained_tokens_per_s: Libra 150.0, TRL without Liger 100.0")
    assert lines[-1].endswith("first_step_s: Libra 20.0, TRL without Liger 30.0")


def test_trl_gets_liger_where_it_works(host, capsys):
    host.run()
    result = host.result()
    assert (host.attempts, result["without_liger"], result["libra_over_trl"]) == ([True], None, 1.5)
    assert (result["libra_first_step_s"], result["first_step_s"]) == (20.0, 30.0)
    assert capsys.readouterr().out.endswith("first_step_s: Libra 20.0, TRL with Liger 30.0\n")


@pytest.mark.parametrize("error", [ImportError("no kernel"), BrokenProcessPool("it has died")])
def test_trl_starts_again_without_a_liger_that_fails(host, capsys, error):
    host.steps[True] = [{"out_of_memory": True}, error]
    host.run()
    output = capsys.readouterr()
    assert (host.attempts, host.result()["candidates"]) == ([True, False], [TIMED])
    assert str(error) in output.err
    assert_ran_without_liger(host, output.out, str(error))


@pytest.mark.parametrize("reason", ["not installed", "needs a GPU", "--trl-without-liger"])
def test_trl_does_not_try_a_liger_that_is_missing_or_unwanted(host, capsys, monkeypatch, reason):
    host.is_gpu = reason != "needs a GPU"
    if reason == "not installed":
        monkeypatch.setitem(sys.modules, "liger_kernel", None)
    host.run(*[reason] * reason.startswith("--"))
    assert host.attempts == [False]
    assert_ran_without_liger(host, capsys.readouterr().out, reason)


def test_a_failure_without_liger_fails_the_phase(host):
    host.steps = {True: [RuntimeError("first")], False: [RuntimeError("second")]}
    with pytest.raises(RuntimeError, match="second"):
        host.run()
    assert host.attempts == [True, False]


def test_steps_timed_with_liger_outlive_a_later_failure(host):
    host.steps[True] = [TIMED, RuntimeError("later")]
    with pytest.raises(RuntimeError, match="later"):
        host.run()
    assert (host.attempts, host.result()["libra_over_trl"]) == ([True], 1.5)


def test_liger_is_not_blamed_for_a_process_that_was_ended_at_the_limit(host):
    host.steps[True], host.start_s = [BrokenProcessPool()], 300.0
    with pytest.raises(BrokenProcessPool):
        host.run()
    assert (host.attempts, host.result()["without_liger"]) == ([True], None)


def test_steps_that_leave_a_weight_not_finite_are_not_timed():
    """transformers logs a loss of 0 for them, and goes on."""
    torch = pytest.importorskip("torch")
    steps = object.__new__(trl_steps.Steps)
    steps._job, steps._trainer, steps._script = SMALL.job, mock.Mock(), mock.Mock()
    steps._trainer.model.parameters = lambda: [torch.ones(2), torch.tensor([1.0, torch.nan])]
    with pytest.raises(RuntimeError, match="no longer finite"):
        steps.run(4, False, trial=False)
