"""A real run resumes on other GPUs, and after its trainer has run out of memory."""

import json
import sys

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from executor.testing.tiny_model import make_tiny_model
from sim.cli.main import main as sim_main
from sim.runner.attempts import trained_trajectories
from sim.validation.replay import replay
from tests.real.test_run import Command, attempts_of, steps_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]
LR, BETA1, BETA2, EPS = 3e-3, 0.9, 0.95, 1e-8
SETS = (
    *("batch_size=32", "n_samples=8", "max_concurrent_rollouts=32", "executor.engines.ports=18900-18999"),
    f"executor.trainer.optimizer={{lr: {LR}, beta1: {BETA1}, beta2: {BETA2}, eps: 1.0e-8, weight_decay: 0}}",
    *("executor.checkpoint={interval_steps: 1, keep: 9}", "executor.overlong.penalty=0.5"),
)


def assert_each_prompt_once(out, num_steps):
    steps = steps_of(out)
    prompts = [prompt for step in steps for prompt in step["prompts"]]
    assert [step["version"] for step in steps] == list(range(1, num_steps + 1))
    assert sorted(prompts) == list(range(4 * num_steps))
    assert trained_trajectories(out).trajectory_id.is_unique
    assert {replay(attempt).difference for attempt in attempts_of(out)} == {""}


def checkpoint(out, step):
    """Return a step's tensors, read by torch's own converter."""
    dcp_to_torch_save(out / "checkpoints" / f"step-{step:06d}" / "trainer", out / "read.pt")
    return torch.load(out / "read.pt")


def assert_one_adam_step_apart(before, after, step):
    """Check AdamW's three equations, which hold only if weights, moments and the step count were all restored."""
    first_moments = [name for name in after if "exp_avg." in name]
    assert len(first_moments) > 5
    for name in first_moments:
        second, weight = name.replace("exp_avg.", "exp_avg_sq."), name.partition("exp_avg.")[2]
        assert before[second].max() > 0
        gradient = (after[name] - BETA1 * before[name]) / (1 - BETA1)
        wanted = BETA2 * before[second] + (1 - BETA2) * gradient**2
        torch.testing.assert_close(after[second], wanted, rtol=1e-3, atol=1e-12)
        update = after[name] / (1 - BETA1**step) / ((after[second] / (1 - BETA2**step)).sqrt() + EPS)
        torch.testing.assert_close(after[weight], before[weight] - LR * update, rtol=0, atol=1e-6)


def test_a_run_resumes_on_fewer_gpus_and_then_on_more(tmp_path):
    model, out = make_tiny_model(tmp_path / "tiny", initializer_range=0.1), tmp_path / "run"
    placements = [
        ("cluster.gpus_per_node=3", "train_gpus=2", "heterogeneous_rollout.instances=[{tp: 1}]"),
        (
            "cluster.gpus_per_node=1",
            "train_gpus=1",
            "heterogeneous_rollout.instances=[{tp: 1}]",
            "colocate=true",
        ),
        ("cluster.gpus_per_node=4", "train_gpus=2", "trainer.train_tp_size=2"),
    ]
    for step, placement in enumerate(placements, 1):
        sets = (*SETS, *placement, "max_head_offpolicyness=0", f"total_steps={step}")
        run = Command("executor_cipher_cpu.yaml", model, out, *sets)
        assert run.end() == 0, run.text()
    assert "cluster.gpus_per_node from 1 to 4" in run.log.read_text()
    assert_each_prompt_once(out, 3)
    for step in (2, 3):
        assert_one_adam_step_apart(checkpoint(out, step - 1), checkpoint(out, step), step)
    assert sim_main(["report", str(out)]) == 0


FULL_GPU = """
import os, sys
if "RANK" in os.environ:
    import json, torch
    from executor.trainer.loop.training import Trainer
    config, step = json.load(open(sys.orig_argv[-1]))["config"], Trainer.step

    def failing_step(self, batch, version):
        if version >= 3 and config["recompute"] != "full":
            raise torch.OutOfMemoryError("CUDA error: out of memory\\nFor debugging, pass CUDA_LAUNCH_BLOCKING=1")
        return step(self, batch, version)

    Trainer.step = failing_step
"""


def test_a_run_that_runs_out_of_memory_finishes_with_the_leanest_plan(tmp_path):
    model, out = make_tiny_model(tmp_path / "tiny", initializer_range=0.1), tmp_path / "run"
    (tmp_path / "sitecustomize.py").write_text(FULL_GPU)
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={tmp_path}:$PYTHONPATH exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    sets = (*SETS, "train_gpus=1", "heterogeneous_rollout.instances=[{tp: 1}]", "trainer.plan_memory=true")
    sets += ("executor.max_trainer_restarts=0", "max_head_offpolicyness=0", "total_steps=4")
    sets += (f"executor.trainer_python={python}",)
    run = Command("executor_cipher_cpu.yaml", model, out, *sets)
    assert run.end() == 0, run.text()
    assert run.log.read_text().count("leanest plan that its keys allow (trainer.recompute=full") == 1
    assert len(attempts_of(out)) == 2
    assert_each_prompt_once(out, 4)
    assert json.loads((out / "run.json").read_text())["choices"]["trainer.recompute"] == "out_of_memory"
