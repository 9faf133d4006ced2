"""Routing replay with a real vLLM's experts. `test_layouts.py` replays random ones under each layout."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from executor.trainer.batch import TrainBatch
from tests.support.plain_grpo import Plain, config_of, make_routed_models

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]


def test_the_trainer_uses_the_engines_experts_and_has_the_gradients_of_transformers_forced_to_them(tmp_path):
    import torch

    make_routed_models(tmp_path)
    env = os.environ | {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "HF_HUB_OFFLINE": "1"}
    env |= {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "VLLM_NO_USAGE_STATS": "1"}
    env |= {"VLLM_CPU_CI_ENV": "1", "TORCHDYNAMO_DISABLE": "1"}
    for stage in ("generate", "train"):
        command = [sys.executable, "-m", "tests.support.engine_routes", stage, tmp_path]
        done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    batch = TrainBatch.from_bytes((tmp_path / "batch").read_bytes())
    engines = np.sort(np.concatenate([sample.routed_experts for sample in batch.samples]))
    plain = Plain(tmp_path / "routed", config_of().grpo)
    plain.step(batch)

    def compared(replays):
        found = torch.load(tmp_path / f"replay-{replays}.pt")
        assert set(found["gradients"]) == set(plain.gradients)
        errors = [(found["gradients"][key] - own).norm() / own.norm() for key, own in plain.gradients.items()]
        differing = (torch.cat(found["experts"]).numpy() != engines).any(-1)
        figures = {"other_experts": int(differing.sum()), "gradient_error": float(max(errors))}
        figures |= {name: found["result"][name] for name in ("logprob_diff_mean", "replayed_fraction")}
        print(f"replay {replays}, of {differing.size} choices: {figures}")
        return figures

    replayed, free = compared(True), compared(False)
    assert (replayed["other_experts"], replayed["replayed_fraction"]) == (0, 1)
    assert (free["other_experts"] > 0, free["replayed_fraction"]) == (True, 0)
    assert replayed["gradient_error"] < 2e-5 < free["gradient_error"]
    assert replayed["logprob_diff_mean"] < free["logprob_diff_mean"]
