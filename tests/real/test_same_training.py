"""One greedy job on real vLLM and Megatron trains the same under five schedules, at staleness 0."""

import json

import pytest

pytest.importorskip("vllm")

from transformers import AutoModelForCausalLM

from libra.record.reader import Run
from tests.real.test_colocated import MODEL
from tests.real.test_cut_turns import QUESTIONS
from tests.real.test_run import Command, attempts_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(3600), pytest.mark.filterwarnings("default")]

STOPS = [" of the", " in the", ",\n", " is a"]
REWARD = """
import time
from pathlib import Path

GENERATED = Path(__file__).with_name("generated")

def score(response, answer):
    if not response:  # the check before the run
        return 0
    with GENERATED.open("a") as file:
        file.write(".")
    if answer == "slow":
        # Outlast the generation of the step's 10 samples, however busy the machine is.
        while GENERATED.stat().st_size % 10:
            time.sleep(0.1)
        time.sleep(10)
    return len(response) / 100

# Greedy samples of a group are equal, so GRPO's advantages would be 0, and no weight would change.
def advantage(rewards):
    return rewards - 0.5

advantage.skips_equal_rewards = False
"""
FILES = {
    "rows.jsonl": "".join(
        json.dumps({"prompt": each, "answer": "" if i % 5 else "slow"}) + "\n"
        for i, each in enumerate(QUESTIONS)
    ),
    "own.py": REWARD,
}
SETS = (
    *("model_arch_config=SmolLM2-135M", "total_steps=3", "batch_size=10", "n_samples=2", "train_gpus=1"),
    *("max_concurrent_rollouts=10", "max_head_offpolicyness=0", "executor.metrics_period_s=0.2"),
    f"executor.sampling={json.dumps({'max_new_tokens': 32, 'top_k': 1, 'stop': STOPS})}",
    "executor.trainer.grpo={convention: trl, importance_cap: null}",
    *("executor.trainer.optimizer.lr=1.0e-5", "executor.trainer.micro_batch_size=2"),
    *("executor.engines.kv_cache_memory_bytes=134217728", "executor.engines.stream_interval_tokens=1"),
    "executor.logging.samples=10",
)
ROUTER, TRAINING = "heterogeneous_rollout.scheduling", "policies.training"
METHODS = {
    "seer": (f"{ROUTER}={{scheduler_type: 'libra.methods.seer:Seer', chunk_tokens: 3}}",),
    "laminar": (
        f"{ROUTER}={{scheduler_type: 'libra.methods.laminar:Laminar', replica_batch: 3}}",
        f"{TRAINING}={{kind: 'libra.methods.laminar:LaminarTraining'}}",
    ),
    "streaming": (
        "colocate=true",
        "stream_training=true",
        "train_gpus=2",
        "executor.weight_sync.mode=direct",
    ),
    "pace": (
        f"{ROUTER}={{scheduler_type: 'libra.methods.pace:PaceRouter', tolerance: 0.001}}",
        f"{TRAINING}={{kind: 'libra.methods.pace:PaceTraining'}}",
    ),
}


def weights_of(path):
    return dict(AutoModelForCausalLM.from_pretrained(path, dtype="float32").named_parameters())


def distance(first, second):
    return sum((first[name] - second[name]).double().square().sum().item() for name in first) ** 0.5


def train(folder, *sets):
    """Return the sorted samples of each step, the final weights, and the number of cuts."""
    for name, text in FILES.items():
        (folder / name).write_text(text)
    data = {
        "kind": "dataset",
        "data_path": f"{folder}/rows.jsonl",
        "reward_function": f"{folder}/own.py:score",
        "reward_timeout_s": 1000,
    }
    own = (
        f"workload.environment={json.dumps(data)}",
        f"executor.trainer.grpo.advantage={folder}/own.py:advantage",
    )
    run = Command("executor_cipher_cpu.yaml", MODEL, folder / "run", *SETS, *own, *sets)
    assert run.end(3000) == 0, run.text()
    run.assert_gone()
    samples = [sorted(file.read_text().splitlines()) for file in sorted(run.out.glob("samples/train-*"))]
    (attempt,) = attempts_of(run.out)
    return samples, weights_of(run.out / "final"), len(Run.open(attempt).turns.query("status == 'aborted'"))


@pytest.fixture(scope="module")
def default(tmp_path_factory):
    samples, weights, num_cuts = train(tmp_path_factory.mktemp("default"))
    assert ([len(step) for step in samples], num_cuts) == ([10, 10, 10], 0)
    outputs = [json.loads(line)["turns"][0]["output"] for step in samples for line in step]
    assert sum(output.endswith(tuple(STOPS)) for output in outputs) >= 10
    return samples, weights, distance(weights, weights_of(MODEL))


@pytest.mark.parametrize("method", METHODS)
def test_a_method_trains_the_samples_and_weights_of_the_default_policies(tmp_path, default, method):
    expected, expected_weights, moved = default
    samples, weights, num_cuts = train(tmp_path, *METHODS[method])
    apart = distance(weights, expected_weights)
    print(f"{method}: {num_cuts} cuts; the weights moved by {moved:.3g}, and are {apart:.3g} apart")
    assert samples == expected
    assert apart < 1e-3 * moved
    assert num_cuts or method != "seer"
    if method == "streaming":
        actions = Run.open(*attempts_of(tmp_path / "run")).actions
        sizes = [len(ranks) for ranks in actions.query("type == 'AccumulateGradients'")["dp_ranks"]]
        print(f"ranks of each part, 0 for all: {sizes}")
        assert 0 in sizes
