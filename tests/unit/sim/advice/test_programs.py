"""TRL's Python programs and Libra's smallest job are read as they would run."""

from pathlib import Path

import pytest
import yaml

import sim
from libra.core.errors import UserError
from libra.frameworks.job import Mode
from sim.advice.readers.source import open_source, rewritten, shown
from tests.unit.sim.advice.jobs import prepared

PROGRAM = """
import argparse, pathlib
from peft import LoraConfig
from transformers import AutoModelForCausalLM
from trl import GRPOConfig, GRPOTrainer

pathlib.Path(__file__).with_name("ran").touch()
NAME, SAMPLES = "unused", 0
MODEL = "Qwen/Qwen3-0.6B"
parser = argparse.ArgumentParser()
parser.add_argument("--group-size", type=int, default=4)
args = parser.parse_args()
config = GRPOConfig(
    output_dir=f"out/{MODEL}",  # größe
    num_generations=args.group_size,
    max_completion_length=2 * 256,
    use_vllm=True,
    vllm_gpu_memory_utilization=0.2,
)
config.per_device_train_batch_size = 16
model = AutoModelForCausalLM.from_pretrained(MODEL)
lora = LoraConfig(r=32, lora_alpha=64, target_modules=["q_proj", "o_proj"])
GRPOTrainer(model=model, args=config, peft_config=lora).train()
"""
ASYNC = """
from trl import AsyncGRPOConfig, AsyncGRPOTrainer
config = AsyncGRPOConfig(max_completion_length=768, max_staleness=3, gradient_accumulation_steps=4{})
AsyncGRPOTrainer(model="Qwen/Qwen3-0.6B", args=config).train()
"""


def write(folder, text, name="train.py"):
    (path := folder / name).write_text(text)
    return path


def job_of(path, sets=None):
    source = open_source(path, sets or {}, 2)
    return source.framework.read(source.settings)


def test_a_program_is_read_without_running_it(tmp_path):
    job = job_of(write(tmp_path, PROGRAM))
    assert (job.model, job.batch_size, job.n_samples, job.max_new_tokens) == ("Qwen/Qwen3-0.6B", 32, 4, 512)
    assert job.deployment.engines.memory_share == 0.2
    assert job_of(write(tmp_path, "python train.py --group-size 8\n", "job.sh")).n_samples == 8
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("name", ["train.py", "job.sh"])
def test_changes_go_into_the_program_that_holds_the_arguments(tmp_path, name):
    write(tmp_path, PROGRAM), write(tmp_path, "python train.py\n", "job.sh")
    source = open_source(tmp_path / name, {}, 2)
    changes = {
        "--vllm_gpu_memory_utilization": "0.45",
        "--gradient_checkpointing": "false",
        "--per_device_train_batch_size": "4",
    }
    assert shown(source, changes)[:2] == ["vllm_gpu_memory_utilization=0.45", "gradient_checkpointing=False"]
    job = job_of(write(tmp_path, rewritten(source, changes | {"--nnodes": "1"}, tmp_path), "new.py"))
    setup = job.deployment
    assert (setup.engines.memory_share, setup.trainer.recompute, job.micro_batch_size) == (0.45, "none", 4)
    assert "nnodes" not in (tmp_path / "new.py").read_text()


def test_lora_is_carried_into_the_job_for_the_executor(tmp_path):
    job = prepared(write(tmp_path, PROGRAM), for_executor=True, gpus=2, mean_response_tokens=200)
    wanted = {"rank": 32, "alpha": 64, "target_modules": ["o_proj", "q_proj"]}
    assert yaml.safe_load(yaml.safe_dump(job.executor.document.tree))["trainer"]["lora"] == wanted


@pytest.mark.parametrize(
    ("old", "new", "question"),
    [
        ("GRPOTrainer", "RLOOTrainer", r"train.py:23: RLOOTrainer is not known.*--set trainer_class="),
        ("GRPOTrainer", "TreeGRPOTrainer", "TreeGRPOTrainer is not known"),
        ("GRPOConfig", "NextGRPOConfig", "NextGRPOConfig is not known"),
        ("2 * 256", "limit()", "the program computes max_completion_length.*--set max_completion_length="),
        ("num_generations=args.group_size", "**more()", "the program computes num_generations"),
        ("model = ", "if big:\n    config.use_vllm = False\nmodel = ", "train.py:22: .* computes use_vllm"),
        ("lora = ", "lora = None if full else ", "computes use_peft"),
        ("args=config", "args=config, tools=[search]", "has tools.*--set max_tool_calling_iterations="),
        ("from peft", "from unsloth", "Unsloth's trainer is not known"),
        ("from trl ", "from mine ", "those that import TRL's GRPO are read"),
        ("args = parser", "!pip install trl\nargs = parser", "is not valid Python"),
    ],
)
def test_what_a_program_leaves_open_is_a_question(tmp_path, old, new, question):
    with pytest.raises(UserError, match=question):
        job_of(write(tmp_path, PROGRAM.replace(old, new)))


def test_the_user_may_say_how_an_unknown_trainer_steps(tmp_path):
    path = write(tmp_path, PROGRAM.replace("GRPOTrainer", "TreeGRPOTrainer"))
    assert job_of(path, {"trainer_class": "GRPOTrainer"}).batch_size == 32


def test_the_asynchronous_trainer_is_a_split_whose_batch_follows_its_token_budget(tmp_path):
    launch = write(tmp_path, "vllm serve Qwen/Qwen3-0.6B &\npython train.py\n", "job.sh")
    write(tmp_path, ASYNC.format(""))
    with pytest.raises(UserError, match=r"AsyncGRPOTrainer follows the max_model_len.*--set token_budget="):
        job_of(launch)
    write(tmp_path, ASYNC.format(", token_budget=4000"))
    job = prepared(launch, gpus=2, mean_response_tokens=300, mean_prompt_tokens=100)
    setup = job.study.cost_model.job.deployment
    assert (setup.mode, setup.train_gpus, setup.rollout_gpus) == (Mode(False, 3, True), 1, 1)
    assert job.job["batch_size"] == 4 * 4000 / 400
    assert job.timer.times(job.study.given()).step_s > 0


def test_the_smallest_job_is_the_one_that_run_simulates(tmp_path):
    write(tmp_path, '{"prompt": "3 + 4?", "answer": "7"}\n', "train.jsonl")
    write(tmp_path, "def score(response, answer):\n    return 1.0\n", "reward.py")
    short = "model: Qwen/Qwen3-8B\ndata: train.jsonl\nreward: reward.py:score\ntotal_steps: 1\n"
    whole = write(
        tmp_path, short + "hardware_config: H100\ncluster: {num_nodes: 1, gpus_per_node: 2}\n", "job.yaml"
    )
    config = sim.run(whole, record="summary").manifest["config"]
    for path, flags in ((whole, {"gpu": None}), (write(tmp_path, short, "short.yaml"), {"gpus": 2})):
        job = prepared(Path(path), mean_response_tokens=300, **flags)
        tree = job.timer.resolved(job.study.given()).tree()
        assert (job.job["colocate"], job.job["staleness"], job.job["max_new_tokens"]) == (True, 0, 32_768)
        assert tree["heterogeneous_rollout"]["instances"] == config["heterogeneous_rollout"]["instances"]
