"""On real vLLM and Megatron, a group gets one problem, and a resume needs the weights that it began with."""

import asyncio
import json
from collections import defaultdict

import pytest

from executor.testing.tiny_model import make_tiny_model
from libra.core.errors import UserError
from tests.real.test_run import Command, steps_of
from tests.real.test_trainer import running
from tests.support.plain_grpo import config_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]
SETS = (
    *("batch_size=8", "n_samples=4", "max_concurrent_rollouts=8", "train_gpus=1"),
    "heterogeneous_rollout.instances=[{tp: 1}]",
    'workload.environment={kind: "tests.support.levels:Levels"}',
    *("executor.trainer.grpo.kl_coef=0.05", "executor.logging.samples=8", "executor.evaluation.max_tasks=8"),
    "executor.engines.ports=18700-18799",
)


def test_a_group_has_one_problem_and_other_start_weights_are_refused(tmp_path):
    model, out = make_tiny_model(tmp_path / "tiny", seed=0), tmp_path / "run"
    first = Command("executor_cipher_cpu.yaml", model, out, *SETS, "total_steps=1")
    assert first.end() == 0, first.text()
    shown = {"train": defaultdict(list), "eval": defaultdict(list)}
    for kind, prompts in shown.items():
        for row in map(json.loads, (out / "samples" / f"{kind}-000001.jsonl").read_text().splitlines()):
            prompts[row["turns"][0]["input"]].append(row["sample"])
    assert [sorted(samples) for samples in shown["train"].values()] == [[0, 1, 2, 3]] * 2
    assert len(shown["eval"].keys() - shown["train"].keys()) == 8

    make_tiny_model(model, seed=1)
    second = Command("executor_cipher_cpu.yaml", model, out, *SETS, "total_steps=2")
    assert second.end() == 2, second.text()
    assert "step-000001/trainer: was trained from other weights than" in second.text()
    assert len(steps_of(out)) == 1


def test_a_rank_refuses_a_checkpoint_whose_reference_has_changed(tmp_path):
    """A trainer also restarts within an attempt, where the driver checks nothing."""
    model, saved = make_tiny_model(tmp_path / "tiny", seed=0), tmp_path / "saved"
    config = config_of().with_dp(1)
    assert config.grpo.kl_coef > 0
    asyncio.run(running(config, model, tmp_path, lambda client, _: client.save(saved)))
    make_tiny_model(model, seed=1)
    with pytest.raises(UserError, match="was trained from other weights than"):
        asyncio.run(running(config, model, tmp_path, None, checkpoint=str(saved)))
