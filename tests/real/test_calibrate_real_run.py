"""The manual's call of `executor.train`, with the settings that Libra chooses for it, calibrates the simulator."""

import pytest
import yaml

import executor
from executor.testing.tiny_model import make_tiny_model
from sim.cli.main import main

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]


def brief(response, answer):
    return (answer in response) - len(response) / 100


def test_a_run_with_the_default_settings_calibrates(tmp_path):
    make_tiny_model(tmp_path / "tiny")
    rows = [{"prompt": f"What is {n} + 1?", "answer": str(n + 1)} for n in range(16)]
    settings = {"total_steps": 3, "batch_size": 16, "executor.sampling.max_new_tokens": 16}
    run = executor.train(str(tmp_path / "tiny"), rows, brief, out=tmp_path / "run", set=settings)
    assert run.record.config["trainer"]["share_prompts"]
    assert main(["calibrate", "--run", str(run.folder), "--out", str(tmp_path / "costs.yaml")]) == 0
    cost = yaml.safe_load((tmp_path / "costs.yaml").read_text())["cost"]
    assert cost["train"].keys() == {"time_factor", "fixed_s"}
    assert cost["rollout"]["step_time_factors"].keys() == {1}
    assert cost["fitted_sizes"]["trajectories_per_step"] == [16, 16]
