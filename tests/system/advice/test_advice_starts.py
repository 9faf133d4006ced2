"""Advised scripts pass the frameworks' own validation of their settings.

The frameworks have an environment of their own, `.venv-frameworks`.
Bash runs each script, with a `python3` that validates its arguments instead of training.
"""

import os
import subprocess
from pathlib import Path

import pytest

import sim
from tests.support.advice import shrink_search
from tests.support.installs import python_with

ROOT = Path(__file__).parents[3]
pytestmark = [pytest.mark.installs, pytest.mark.timeout(900)]

VERL = """
import hydra
from verl.trainer.ppo.utils import need_critic, need_reference_policy
from verl.utils.config import validate_config

def validate(words):
    with hydra.initialize_config_module("verl.trainer.config", version_base=None):
        config = hydra.compose("ppo_trainer", words[2:])
    validate_config(config, need_reference_policy(config), need_critic(config))
"""
TRL = """
from trl import GRPOConfig, ModelConfig, TrlParser

def validate(words):
    TrlParser((GRPOConfig, ModelConfig)).parse_args_and_config([*words[1:], "--use_cpu", "--bf16", "false"])
"""
MAIN = """
import sys
for line in sys.stdin:
    try:
        validate(line.split())
        print("verdict: accepted")
    except Exception as error:
        print("verdict:", repr(error))
"""
TRL_JOB = (
    "python3 grpo.py --model_name_or_path Qwen/Qwen3-0.6B --output_dir out --use_vllm --vllm_mode colocate "
    "--vllm_gpu_memory_utilization 0.05 --per_device_train_batch_size 4 --gradient_accumulation_steps 32 "
    "--num_generations 8 --max_completion_length 2048\n"
)


def verdicts(validator, scripts, wrong):
    """Return the framework's verdict on each script, and then on the first with a wrong argument."""
    shell = 'python3() { echo "$@"; }; source "$0"'
    lines = [subprocess.check_output(["bash", "-c", shell, each], text=True).strip() for each in scripts]
    text = "\n".join([*lines, f"{lines[0]} {wrong}"])
    env = os.environ | {"HF_HUB_OFFLINE": "1"}
    done = subprocess.run(
        [python_with("frameworks"), "-c", validator + MAIN],
        input=text,
        env=env,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return [line[9:] for line in done.stdout.splitlines() if line.startswith("verdict: ")]


def advised(job, folder, **arguments):
    advice = sim.advise(job, mean_response_tokens=1000, max_staleness=1, out=folder, **arguments)
    return [folder / each.file for each in advice.options if each.file.endswith(".sh")]


@pytest.fixture(autouse=True)
def no_other_sizes(monkeypatch, tmp_path):
    shrink_search(monkeypatch, 4000, is_rough=True, with_executor=False)
    monkeypatch.chdir(tmp_path)


def test_verl_accepts_each_advised_script(tmp_path):
    scripts = [
        path for name in ("verl_qwen3_8b", "verl_qwen3_32b") for path in advised(name, tmp_path / name)
    ]
    actor = "actor_rollout_ref.actor."  # verl compares the batch sizes only without a token budget
    wrong = f"{actor}use_dynamic_bsz=False {actor}ppo_micro_batch_size_per_gpu=1 data.train_batch_size=1"
    *found, refused = verdicts(VERL, scripts, wrong)
    assert {each.name for each in scripts} == {"colocated-0.sh", "colocated-1.sh", "split-1.sh"}
    assert found == ["accepted"] * len(scripts)
    assert "train_batch_size (4) must be divisible" in refused


def test_trl_accepts_the_advised_script(tmp_path):
    (job := tmp_path / "job.sh").write_text(TRL_JOB)
    *found, refused = verdicts(TRL, advised(job, tmp_path / "out", gpus=1), "--num_generations 7")
    assert found == ["accepted"]
    assert "divisible" in refused
