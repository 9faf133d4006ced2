"""Streamed training on real Megatron ranks, and a trainer's GPUs on loan to real vLLM engines."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from executor.testing.tiny_model import make_tiny_model
from libra.record.reader import Run
from tests.real.test_colocated import check_run
from tests.real.test_run import Command, attempts_of, steps_of
from tests.support.plain_grpo import assert_close_weights
from tests.support.streamed_ranks import CASES

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("streamed")
    make_tiny_model(root / "untied", seed=1)
    make_tiny_model(root / "tied", seed=2, tied=True)
    make_tiny_model(root / "moe", seed=3, num_experts=4)
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", "tests.support.streamed_ranks", root]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr[-6000:]
    return root


@pytest.mark.parametrize("name", CASES)
def test_a_streamed_update_equals_that_of_the_whole_batch(root, name):
    import torch

    whole, streamed = torch.load(root / f"{name}.pt")
    assert [each["num_streamed"] for each in streamed["results"]] == [4, 8, 0, 4]
    is_exact = CASES[name][0].config.dtype == "float32"
    # In bfloat16 the weights round apart after a step, so only the first gradients can be compared.
    for step in range(4 if is_exact else 1):
        found, wanted = (
            torch.cat([*map(torch.flatten, each["gradients"][step].values())]) for each in (streamed, whole)
        )
        error = float((found - wanted).norm() / wanted.norm())
        print(f"{name}, step {step + 1}: gradients differ by {error:.1e}")
        assert error < (2e-5 if is_exact else 2e-2)
        for figure in (
            "loss",
            "kl",
            "grad_norm",
            "entropy",
            "num_tokens",
            "num_trajectories",
            "logprob_diff_max",
        ):
            close = pytest.approx(whole["results"][step][figure], rel=5e-5 if is_exact else 2e-2, abs=2e-6)
            assert streamed["results"][step][figure] == close, figure
    if is_exact:
        assert_close_weights(streamed["weights"], whole["weights"])


@pytest.mark.parametrize("train_gpus", [2, 1])
def test_the_trainer_accumulates_on_one_engines_gpu_while_the_other_generates(tmp_path, train_gpus):
    """With one GPU the second engine is dedicated; with two the trainer's ranks come back one by one."""
    model = make_tiny_model(tmp_path / "tiny", initializer_range=0.1)
    sets = (
        "colocate=true", "stream_training=true", f"train_gpus={train_gpus}", "executor.weight_sync.mode=direct",
        "total_steps=3", "n_samples=8", "batch_size=48", "max_head_offpolicyness=0",
        "max_concurrent_rollouts=1",  # one engine is always empty, whatever the machine's speed
    )  # fmt: skip
    command = Command("executor_cipher_cpu.yaml", model, tmp_path / "run", *sets)
    check_run(command)
    assert sum(row["figures"]["num_streamed"] for row in steps_of(command.out)) > 0
    run = Run.open(*attempts_of(command.out))
    assert (run.train_steps["streamed_s"] > 0).all()
    assert (run.train_steps["staleness_max"] == 0).all()
    pieces = run.actions[run.actions["type"] == "AccumulateGradients"]
    assert {len(ranks) for ranks in pieces["dp_ranks"]} == {train_gpus - 1}
