"""Colocated runs on real vLLM and Megatron: the experiment of `make train`, and layouts of several devices."""

import json

import pytest

from executor.testing.tiny_model import make_tiny_model
from tests.real.test_run import Command, assert_replays, attempts_of, steps_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def check_run(command):
    """It ends well, the engines serve what was trained, and no weights went through the disk."""
    assert command.end() == 0, command.text()
    command.assert_gone()
    figures = [row["figures"] for row in steps_of(command.out)]
    assert figures[0]["updated"]
    assert max(each["logprob_diff_max"] for each in figures) < 1e-3
    assert "through the disk" not in command.log.read_text()
    assert not list(command.out.glob("weights/v*"))
    (attempt,) = attempts_of(command.out)
    assert_replays(attempt)


def test_two_steps_of_make_train_leave_a_model_that_transformers_loads(tmp_path):
    from transformers import AutoModelForCausalLM

    # On a GPU, this job's engine only pauses and its optimizer stays. The test below has both give way.
    as_on_a_gpu = ("colocated_engines=pause", "trainer.optimizer.optimizer_cpu_offload=false")
    sets = ("total_steps=2", "batch_size=16", "executor.evaluation.max_tasks=8", *as_on_a_gpu)
    command = Command("train/compare_cpu.yaml", MODEL, tmp_path / "run", *sets)
    check_run(command)
    evaluations = map(json.loads, (command.out / "eval.jsonl").read_text().splitlines())
    assert [row["version"] for row in evaluations] == [0, 2]
    start, final = (AutoModelForCausalLM.from_pretrained(path) for path in (MODEL, command.out / "final"))
    moved = (final.lm_head.weight - start.lm_head.weight).abs().max().item()
    assert 0 < moved < 3e-5  # Adam moves a weight by about lr = 1e-5 a step


@pytest.mark.parametrize(
    ("tp", "pp", "instances"),
    [(1, 2, "[{tp: 2}]"), (2, 2, "[{tp: 2}, {tp: 1, count: 2}]")],
)
def test_engines_get_the_weights_of_a_trainer_that_is_sharded_otherwise(tmp_path, tp, pp, instances):
    model = make_tiny_model(tmp_path / "tiny", tied=True, initializer_range=0.1)
    sets = (
        "colocate=true", f"train_gpus={tp * pp}", f"trainer.train_tp_size={tp}", f"trainer.train_pp_size={pp}",
        f"heterogeneous_rollout.instances={instances}", "executor.weight_sync.mode=direct", "total_steps=3",
        "batch_size=128", "max_head_offpolicyness=0",
    )  # fmt: skip
    check_run(Command("executor_cipher_cpu.yaml", model, tmp_path / "run", *sets))
