"""Whole runs on real vLLM and Megatron in which one of two engines lends its device to the trainer."""

import contextlib
import json
import os
import signal

import psutil
import pytest

from executor.trainer.models.shape import read_shape
from libra.core import events as ev
from tests.real.test_run import Command, assert_replays, attempts_of, events_of, steps_of
from tests.real.test_run import model as model
from tests.support.loan_runs import ALTERNATING, EXPERIMENT, KEEPING, LENDS, had_joiners, joiners_of
from tests.support.oracle import train_again

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]


@contextlib.contextmanager
def running(model, out, *sets):
    """The run goes on until the block ends. It is then interrupted, leaves nothing behind, and replays."""
    command = Command(EXPERIMENT, model, out, *LENDS, *sets)
    try:
        yield command
        command.processes()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(command.process.pid, signal.SIGINT)
        status = command.end(120.0)
    assert status == 130, command.text()
    command.assert_gone()
    rows = steps_of(out)
    prompts = [prompt for row in rows for prompt in row["prompts"]]
    assert [row["version"] for row in rows] == list(range(1, len(rows) + 1))
    assert len(prompts) == len(set(prompts))
    for attempt in attempts_of(out):
        assert_replays(attempt)


def ranks_of(command, role):
    """The processes of `logs/joiner_` or `logs/trainer_`, by the path of their specification."""
    found = []
    for process in command.processes():
        with contextlib.suppress(psutil.Error):
            words = process.cmdline()
            if words[1:3] == ["-m", "executor.trainer.worker"] and role in words[3]:
                found.append(process)
    return found


def checkpoints_of(out):
    """The complete ones, by version."""
    return {int(path.name.removeprefix("step-")): path for path in out.glob("checkpoints/step-*")}


def assert_equal_to_the_oracle(out, model, ledger):
    """Up to the last checkpoint, every gradient norm and the weights are those of transformers with Adam."""
    import torch
    from safetensors.torch import load_file

    from executor.trainer.checkpoint_reader import read_weights

    version, checkpoint = max(checkpoints_of(out).items())
    rows, seed = (
        steps_of(out)[:version],
        json.loads((attempts_of(out)[0] / "manifest.json").read_text())["seed"],
    )
    norms, wanted = train_again(model, ledger, rows, seed=seed, group_size=16, lr=1e-4)
    found = read_weights(checkpoint / "trainer", read_shape(model))
    moved, apart = (
        float(torch.cat([(found[name] - other[name]).abs().ravel() for name in wanted]).mean())
        for other in (load_file(model / "model.safetensors"), wanted)
    )
    error = max(
        abs(row["figures"]["grad_norm"] / norm - 1) for row, norm in zip(rows, norms, strict=True) if norm
    )
    print(
        f"\n{version} steps: norms differ by {error:.1e}; weights moved {moved:.1e} and differ by {apart:.1e}"
    )
    assert error < 1e-4
    assert apart < 1e-4 * moved


def test_a_streamed_run_with_loans_and_a_kill_equals_transformers_with_adam(tmp_path, model):
    """A second loan starts no process. Each engine that wakes is verified against the trainer's newest weights."""
    ledger, out, logs = tmp_path / "ledger.jsonl", tmp_path / "run", tmp_path / "run" / "logs"
    sets = (
        f'workload.environment={{kind: "tests.support.oracle:Ledger", log_path: {ledger}}}',
        *("stream_training=true", "max_head_offpolicyness=0", "executor.checkpoint.interval_steps=4"),
    )
    with running(model, out, *ALTERNATING, *sets) as command:
        command.until(lambda: had_joiners(out, 0, 1))
        first = ranks_of(command, "logs/joiner_")
        # The policy lends whichever engine has less to do, so one of the two is lent again by the third time.
        command.until(lambda: had_joiners(out, *[0, 1] * 3, 0))
        last = ranks_of(command, "logs/joiner_")
        assert set(first) <= set(last)
        assert 1 <= len(first) <= len(last) <= len(list(logs.glob("joiner_*"))) <= 2
        said = command.log.read_text()
        assert not any(words in said for words in ("did not join", "is lost", "launched again")), said
        for log in logs.glob("replica_*.log"):
            assert log.read_text().count("Application startup complete") == 1
        lent_until = len(steps_of(out))
        command.until(lambda: max(checkpoints_of(out), default=0) >= lent_until)
        ranks_of(command, "logs/trainer_")[0].kill()
        command.until(lambda: len(attempts_of(out)) == 2)
        resumed_at = max(checkpoints_of(out))
        command.until(lambda: max(checkpoints_of(out)) > resumed_at)
    before, after = attempts_of(out)
    assert json.loads((after / "manifest.json").read_text())["exit_reason"] == "interrupted"
    assert events_of(before, ev.ReplicaLost) == []
    assert len([event for event in events_of(before, ev.ReplicaReady) if event.weight_version > 0]) >= 2
    figures = [row["figures"] for row in steps_of(out)[:lent_until]]
    assert any(each["num_streamed"] and each["num_joiners"] for each in figures)
    assert_equal_to_the_oracle(out, model, ledger)


@pytest.mark.fresh_starts
def test_a_joiner_is_killed_and_frozen_then_the_core_is_killed_and_a_join_is_cancelled(tmp_path, model):
    sets = (*KEEPING, "executor.heartbeat_timeout_s=20", "executor.weight_sync.mode=disk")
    with running(model, tmp_path / "run", *sets) as command:
        for count, fault in enumerate((signal.SIGKILL, signal.SIGSTOP), 1):
            command.until(lambda n=count: had_joiners(command.out, *[0, 1] * n))
            (joiner,) = ranks_of(command, "logs/joiner_")
            joiner.send_signal(fault)
            command.until(lambda gone=joiner: not gone.is_running(), 120.0)
        command.until(lambda: had_joiners(command.out, 0, 1, 0, 1, 0, 1))
        (joiner,) = ranks_of(command, "logs/joiner_")
        ranks_of(command, "logs/trainer_")[0].kill()
        command.until(lambda: not joiner.is_running(), 120.0)
        command.until(lambda: ranks_of(command, "logs/joiner_"))  # of the next attempt, and still starting
    first, second = attempts_of(command.out)
    assert len(events_of(first, ev.ReplicaLost)) >= 2
    assert command.log.read_text().count("is lost, and its loan returns") >= 2
    assert events_of(second, ev.TrainerResized) == []


def test_without_decoupled_domains_the_trainer_restarts_with_the_lent_device_in_its_group(
    tmp_path, model, monkeypatch
):
    monkeypatch.setenv("GRP_DECOUPLE_COMMUNICATION_DOMAINS", "0")
    with running(model, tmp_path / "run", *ALTERNATING) as command:
        command.until(lambda: "returned, 1 GPUs train" in command.log.read_text())
        command.until_step(len(steps_of(command.out)) + 2)
    logs = command.out / "logs"
    assert (logs / "trainer_rank1.log").exists()
    assert not list(logs.glob("joiner_*"))
    assert set(joiners_of(command.out)) == {0}
