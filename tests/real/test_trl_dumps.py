"""The folder of a real TRL run, killed once and resumed, is read as the job that the trainer itself counted."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from executor.testing.tiny_model import make_tiny_model
from libra.core.findings import warnings_in
from libra.workloads.check import drain
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload
from tests.support.installs import python_with

ROOT = Path(__file__).resolve().parents[2]

pytestmark = [pytest.mark.real, pytest.mark.installs, pytest.mark.timeout(900)]


def trained(folder, settings):
    """Return the dump as a source, and the prompts and rewards of each step that generated."""
    model = make_tiny_model(folder / "model", words=[f"w{number} " for number in range(20)])
    command = [
        python_with("trl"),
        ROOT / "tests/support/trl_oracle/whole_run.py",
        folder,
        json.dumps(settings),
    ]
    for status in (9, 0):
        done = subprocess.run(
            command, env=os.environ | {"HF_HUB_OFFLINE": "1"}, capture_output=True, text=True
        )
        assert done.returncode == status, done.stderr[-3000:]
    workload = TurnTableWorkload(path="output", tokenizer=str(model), order="file")
    source = TurnTableSource(workload, seed=0, n_samples=4, base_dir=folder, trained_groups=1)
    return source, json.loads((folder / "generated.json").read_text())


def assert_plays(source, steps):
    (chunk,) = drain(source)
    counted = [reward for rollouts in steps for _, reward in rollouts]
    assert (source.step_size(), len(chunk.reward)) == (16, len(counted))
    assert len(set(chunk.group_id)) == sum(len({prompt for prompt, _ in rollouts}) for rollouts in steps)
    # Random tokens decode to a text with other tokens, so a rollout is told by its reward.
    assert chunk.reward.tolist() == counted


def test_a_resumed_run(tmp_path):
    source, steps = trained(tmp_path, {})
    assert (len(steps), warnings_in(source.findings)) == (8, [])
    assert_plays(source, steps.values())


def test_batches_that_serve_two_steps(tmp_path):
    source, steps = trained(tmp_path, {"num_iterations": 2, "save_steps": 2})
    assert list(steps) == ["1", "3", "5", "7"]
    assert_plays(source, steps.values())
    assert "trained on the same batch" in warnings_in(source.findings)[0]


def test_validation_overwrites_the_file_of_its_step_and_is_left_out(tmp_path):
    source, steps = trained(tmp_path, {"eval_strategy": "steps", "eval_steps": 4})
    assert_plays(source, [rollouts for step, rollouts in steps.items() if int(step) % 4])
    assert (
        "32 rollouts of the steps 4, 8 are left out, because they are validation"
        in warnings_in(source.findings)[0]
    )
