"""Choosing a layout changes neither the algorithm in silence, nor whether the file can be simulated."""

import re

import pytest

import sim
from executor.cli.main import main

JOB = """
model: Qwen/Qwen3-4B
data: train.jsonl
reward: reward.py:score
hardware_config: H100
cluster: {num_nodes: 1, gpus_per_node: 2}
total_steps: 1
batch_size: 8
executor.sampling.max_new_tokens: 256
"""
SHARED = "colocate: true\ntrain_gpus: 2\nheterogeneous_rollout.instances: [{tp: 1, count: 2}]\n"


@pytest.fixture
def job(tmp_path):
    (tmp_path / "train.jsonl").write_text('{"prompt": "3 + 4?", "answer": "7"}\n' * 16)
    (tmp_path / "reward.py").write_text("def score(response, answer):\n    return 1.0\n")

    def write(more):
        (tmp_path / "job.yaml").write_text(JOB + more)
        return tmp_path / "job.yaml"

    return write


@pytest.mark.parametrize("layout", ["", SHARED], ids=["open", "given"])
@pytest.mark.parametrize(
    ("more", "bound"), [("", 0), ("max_batches_ahead: 2\n", 2), ("max_head_offpolicyness: 4\n", 4)]
)
def test_the_staleness_bound_does_not_depend_on_the_layout(job, capsys, layout, more, bound):
    assert main(["check", str(job(layout + more)), "--show-config"]) == 0
    assert re.search(rf"(?m)^max_head_offpolicyness\W+{bound}\b", capsys.readouterr().out)


def test_the_same_lengths_are_simulated_with_and_without_a_layout(job):
    without, with_layout = (sim.run(job(more)) for more in ("", SHARED + "max_head_offpolicyness: 0\n"))
    assert with_layout.manifest["config"]["workload"]["simulated"]["preset"] == "dapo_math"
    trained = [each.train_steps.num_tokens.tolist() for each in (without, with_layout)]
    assert trained[0] == trained[1] != []
