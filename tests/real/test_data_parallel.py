"""A tiny mixture of experts trains on real vLLM engines with data-parallel attention."""

import re

import pytest

from executor.testing.tiny_model import make_tiny_model
from libra.core import events as ev
from tests.real.test_kills import program
from tests.real.test_run import Command, assert_replays, attempts_of, events_of, steps_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]

JOB = (
    "heterogeneous_rollout.instances=[{tp: 1, dp: 2}]",
    "heterogeneous_rollout.engine.max_num_seqs=32",
    "batch_size=128",
    "executor.weight_sync.mode=direct",
)


def started(tmp_path, *sets):
    model = make_tiny_model(tmp_path / "tiny", initializer_range=0.1, num_experts=4)
    return Command(
        "executor_cipher_cpu.yaml", model, tmp_path / "run", *JOB, f"model_arch_config={model}", *sets
    )


def assert_follows_the_trainer(command):
    """The job probes every rank after each sync. Here the sampled tokens' log-probs are compared too."""
    figures = [row["figures"] for row in steps_of(command.out)]
    assert sum(each["updated"] for each in figures) >= 2
    assert max(each["logprob_diff_max"] for each in figures) < 1e-3
    assert "through the disk" not in command.log.read_text()
    assert re.search(r"EP Rank 1/2.*2/4", (command.out / "logs/replica_0.log").read_text())
    assert_replays(attempts_of(command.out)[0])


@pytest.mark.parametrize(
    "sets",
    [
        pytest.param(("colocate=true", "train_gpus=2"), id="colocated"),
        pytest.param(
            ("train_gpus=1", "executor.weight_sync.mode=disk", "executor.engines.transport=stock"), id="disk"
        ),
    ],
)
def test_both_ranks_serve_what_was_trained(tmp_path, sets):
    command = started(tmp_path, "total_steps=3", "max_head_offpolicyness=0", *sets)
    assert command.end() == 0, command.text()
    command.assert_gone()
    assert_follows_the_trainer(command)
    ready = events_of(attempts_of(command.out)[0], ev.ReplicaReady)[0]
    # Each rank has 32 MiB, and a token takes 2 layers x 2 heads x 2 x 32 numbers of 4 bytes.
    assert (ready.tp, ready.max_num_seqs, ready.kv_capacity_tokens) == (2, 64, 2 * 2**25 // 1024)


def test_a_killed_engine_comes_back_with_both_ranks(tmp_path):
    sets = (
        "train_gpus=1",
        "total_steps=6",
        "max_head_offpolicyness=0",
        "policies.recovery.restart_delay_s=0",
    )
    command = started(tmp_path, *sets)
    try:
        command.until_step(2)
        program(command, "--served-model-name").kill()
        assert command.end() == 0, command.text()
    finally:
        command.process.kill()
    command.assert_gone()
    assert_follows_the_trainer(command)
    assert len(events_of(attempts_of(command.out)[0], ev.ReplicaLost)) == 1
