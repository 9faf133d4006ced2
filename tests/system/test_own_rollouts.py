"""From a user's own rollouts to a run, a sweep and a search."""

import random

import pandas as pd
import pytest

import sim

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

JOB = {
    "name": "mine",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-0.6B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "train_gpus": 2,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}]},
    "trainer": {"logits_chunk_tokens": 4096},
    "batch_size": 16,
    "n_samples": 4,
    "total_steps": 2,
    "max_head_offpolicyness": 0,
}


@pytest.fixture
def table(tmp_path, monkeypatch):
    """Four steps of four prompts with four rollouts each, also saved as rollouts.csv in the current folder."""
    monkeypatch.chdir(tmp_path)
    lengths = random.Random(0).sample(range(20, 900), 64)
    rows = [(i // 16, f"q{i // 4}", 50 + i // 4, length) for i, length in enumerate(lengths)]
    frame = pd.DataFrame(rows, columns=["step", "prompt_id", "prompt_tokens", "output_tokens"])
    frame.to_csv("rollouts.csv", index=False)
    return frame


def notes_of(run):
    return " ".join(run.record.manifest.get("notes", []))


def test_a_dataframe_is_played_like_its_file(table):
    workloads = ("rollouts.csv", table, {"path": table}, {"kind": "turns", "path": table})
    for run in (sim.run(JOB | {"workload": each}) for each in workloads):
        played = run.trajectories.sort_values("trajectory_id").output_tokens
        assert played[:32].tolist() == table.output_tokens[:32].tolist()
        assert "groups: 16 of 4 rollouts, 64 in all" in notes_of(run)


def test_a_record_without_its_stragglers_says_that_its_tail_is_missing(table):
    spare = {"kind": "over_provision", "surplus": "drop", "over_provision_factor": 1.5}
    for name, admission in (("cut", spare), ("whole", None)):
        sim.run(JOB | {"workload": "rollouts.csv"}, admission=admission, out=name)
        again = sim.run(JOB | {"workload": {"kind": "run", "path": name}})
        assert ("surplus" in notes_of(again)) == ("the tail is missing" in notes_of(again)) == (name == "cut")
