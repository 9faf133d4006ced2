"""On the same completions, Libra's rewards, advantages, gradients and weights equal TRL's, on both backends.

TRL runs in an environment of its own, `.venv-trl`.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from executor.testing.tiny_model import make_tiny_model
from tests.support.installs import python_with

pytestmark = [pytest.mark.real, pytest.mark.installs, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
LONGEST = 8
COMMON = {
    "per_device_train_batch_size": 4, "gradient_accumulation_steps": 4, "num_generations": 4, "max_steps": 2,
    "max_completion_length": LONGEST, "learning_rate": 1e-3, "reward_weights": [1.0, 0.5], "shuffle_dataset": False,
    "use_cpu": True, "bf16": False, "save_strategy": "no",
    "adam_epsilon": 1e-5,  # With a smaller one, Adam turns the rounding error of a gradient near 0 into a whole step.
}  # fmt: skip
# Two updates for each batch make the ratios differ from 1, so that they are clipped.
OFF_POLICY = {"gradient_accumulation_steps": 2, "steps_per_generation": 4, "max_steps": 4}
LOSSES = {
    "default": {},
    "grpo": {"loss_type": "grpo"},
    "dr_grpo": {"loss_type": "dr_grpo", "scale_rewards": "none"},
    "gspo": {"loss_type": "grpo", "importance_sampling_level": "sequence", "epsilon": 0.02, **OFF_POLICY},
}
CASES = LOSSES | {f"{name}_kl": each | {"beta": 0.5} for name, each in LOSSES.items()}
CASES |= {
    "clipped": {
        "epsilon": 0.01,
        "epsilon_high": 0.02,
        "beta": 0.5,
        "use_bias_correction_kl": False,
        **OFF_POLICY,
    },
    "cispo": {"loss_type": "cispo", "epsilon_high": 1.01, "temperature": 0.7, **OFF_POLICY},
    "masked": {
        "loss_type": "grpo",
        "mask_truncated_completions": True,
        "weight_decay": 0.1,
        "max_grad_norm": 0.1,
    },
    "cosine": {"lr_scheduler_type": "cosine", "warmup_steps": 0.25, **OFF_POLICY},
    "text": {"lr_scheduler_type": "cosine_with_min_lr", "lr_scheduler_kwargs": {"min_lr_rate": 0.1}},
    "no_signal": {"adam_beta1": 0.8},
}


def rows_of(name):
    texts = [f"Name {n} things." for n in range(8)]
    prompts = texts if name == "text" else [[{"role": "user", "content": each}] for each in texts]
    levels = [1, 2, 3, 0] + ([0] * 4 if name == "no_signal" else [2, 0, 1, 3])
    return [{"prompt": prompt, "level": level} for prompt, level in zip(prompts, levels, strict=True)]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    from transformers import AutoTokenizer

    root, rng = tmp_path_factory.mktemp("trl"), np.random.default_rng(0)
    end = AutoTokenizer.from_pretrained(make_tiny_model(root / "model", initializer_range=0.1)).eos_token_id

    def completion():
        said = rng.integers(33, 90, rng.integers(1, LONGEST + 2)).tolist()
        return [*said, end][:LONGEST]

    cases = {name: {"settings": COMMON | each, "rows": rows_of(name)} for name, each in CASES.items()}
    completions = [[completion() for _ in range(16)] for _ in range(2)]
    (root / "job.json").write_text(json.dumps({"cases": cases, "completions": completions}))
    env = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": "", "HF_HUB_OFFLINE": "1"}
    libra = [sys.executable, "-m", "tests.support.trl_oracle.in_libra", root]
    for command in (
        [python_with("trl"), ROOT / "tests/support/trl_oracle/in_trl.py", root],
        [*libra, "megatron"],
        [*libra, "fsdp"],
    ):
        done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-6000:]
    return root


def distance(ours, theirs):
    """The norm of the difference of all tensors, over that of TRL's."""
    apart = sum(float((ours[name] - each).double().square().sum()) for name, each in theirs.items())
    return (apart / (sum(float(each.double().square().sum()) for each in theirs.values()) or 1.0)) ** 0.5


@pytest.mark.parametrize("backend", ["megatron", "fsdp"])
@pytest.mark.parametrize("case", CASES)
def test_libra_computes_what_trl_computes(root, case, backend):
    import torch
    from safetensors.torch import load_file

    ours, theirs = (torch.load(root / f"{case}-{side}.pt", weights_only=False) for side in (backend, "trl"))
    assert ours["prompts"] == theirs["prompts"]
    assert ours["rates"] == pytest.approx(theirs["rates"])
    for step in range(2):
        assert ours["rewards"][step] == pytest.approx(theirs["rewards"][step].tolist(), abs=1e-4)
        for row, advantage in enumerate(theirs["advantages"][step].tolist()):
            default = advantage if case == "masked" else 0.0  # Libra computes no sample without a gradient.
            assert ours["advantages"][step].get(row, default) == pytest.approx(advantage, abs=1e-4)
    gaps = [distance(*pair) for pair in zip(ours["gradients"], theirs["gradients"], strict=True)]
    start = load_file(root / "model/model.safetensors")
    moved = [
        {name: side["weights"][name] - start[name] for name in theirs["weights"]} for side in (ours, theirs)
    ]
    print(f"{case} {backend}: gradients {max(gaps):.1e}, change of the weights {distance(*moved):.1e}")
    assert len(gaps) >= 2
    assert max(gaps) < 1e-4
    assert distance(*moved) < 1e-3
