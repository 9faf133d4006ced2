"""A table that lacks columns or values gives nearly the same result, says what was assumed, or is refused."""

from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sim
from libra.api import UserError

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

TUTORIAL = Path(__file__).parents[2] / "examples/agent_tutorial"
SEEDS = [*range(12), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(12, 120))]


@cache
def whole_table():
    """The first groups of the tutorial's table, with the optional columns that change a step's time."""
    table = pd.read_csv(TUTORIAL / "turns.csv").query("prompt_id < 2")
    return table.assign(tool_ok=table.turn % 5 > 0, reward=table.prompt_id * (table.trajectory_id % 2))


def simulated(table, path, has_task):
    table.to_csv(path, index=False)
    sizes = {"total_steps": 1, "batch_size": 16}
    if has_task:
        return sim.run(TUTORIAL / "experiment.yaml", set=sizes | {"workload.simulated.path": str(path)})
    job = {
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-8B",
        "cluster.gpus_per_node": 4,
        "n_samples": 8,
    }
    return sim.run(job | sizes | {"workload": {"kind": "turns", "path": str(path)}})


@pytest.mark.parametrize("seed", SEEDS)
def test_a_result_is_close_or_says_what_was_assumed(tmp_path, seed):
    rng, table, has_task = np.random.default_rng(seed), whole_table().copy(), bool(seed % 2)
    optional = ["tool_latency_s", "tool_latency_s", "tool_name", "tool_ok", "reward", "prompt_id"]
    for name in {str(each) for each in rng.choice(optional, rng.integers(1, 4))}:
        if rng.random() < 0.5:
            del table[name]
        else:
            rows = table[rng.choice(["trajectory_id", "turn"])]
            table[name] = table[name].mask(rows.isin(rng.choice(rows.unique(), rows.nunique() // 2)))
    whole = simulated(whole_table(), tmp_path / "whole.csv", has_task)
    refusal = None
    try:
        run = simulated(table, tmp_path / "turns.csv", has_task)
    except UserError as error:
        refusal = error
    if refusal:
        assert "tool_latency_s" in refusal.key
        return
    assumed = [each for each in run.warnings if each not in whole.warnings]
    assert assumed or run.summary["makespan_s"] == pytest.approx(whole.summary["makespan_s"], rel=0.1)
    assert all(" ".join(each.split()) in " ".join(str(run).split()) for each in assumed)
