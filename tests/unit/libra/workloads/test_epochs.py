"""A table or a preset that is too small for a job is drawn again."""

import numpy as np
import pandas as pd
import pytest

import sim
from libra.core.errors import UserError

JOB = {
    "hardware_config": "H200",
    "model_arch_config": "Qwen3-1.7B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 2},
    "train_gpus": 1,
    "heterogeneous_rollout": {"instances": [{"tp": 1}]},
    "batch_size": 8,
    "n_samples": 2,
    "total_steps": 9,
}
TABLE = pd.DataFrame(
    {"prompt_id": np.arange(24) // 2, "prompt_tokens": 50, "output_tokens": 100 + np.arange(24)}
)


def trained(tmp_path, table=TABLE, job=JOB, **workload):
    table.to_csv(tmp_path / "table.csv", index=False)
    run = sim.run(job | {"workload": {"kind": "turns", "path": str(tmp_path / "table.csv"), **workload}})
    return run.trajectories.query("place == 'trained'").sort_values("trajectory_id")


@pytest.mark.parametrize("table", [TABLE, TABLE.drop(columns="prompt_id")], ids=["ids", "no ids"])
def test_each_draw_has_the_whole_table_in_a_new_order_under_new_prompt_ids(tmp_path, table):
    samples = trained(tmp_path, table)
    draws = samples["output_tokens"].to_numpy().reshape(3, 24)
    assert (np.sort(draws) == TABLE["output_tokens"].to_numpy()).all()
    assert len({tuple(each) for each in draws}) == 3
    assert samples["prompt_id"].nunique() == 36


@pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")
def test_given_epochs_repeat_the_prompts_and_end_the_job(tmp_path):
    samples = trained(tmp_path, num_epochs=2)
    first, second = samples["output_tokens"].to_numpy().reshape(2, 24)
    assert (sorted(first), samples["prompt_id"].nunique()) == (sorted(second), 12)
    assert first.tolist() != second.tolist()


def test_the_file_s_order_is_kept_if_asked_for(tmp_path):
    assert trained(tmp_path, order="file")["output_tokens"].tolist() == 3 * TABLE["output_tokens"].tolist()


@pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")
def test_groups_that_a_job_discards_are_replaced(tmp_path):
    table = TABLE.assign(reward=[0, 1, 0, 0] * 6)
    job = JOB | {"total_steps": 3, "policies": {"training": {"dynamic_sampling": True}}}
    assert len(trained(tmp_path, table, job)) == 24


def test_a_preset_s_prompts_return_unless_their_epochs_are_given():
    workload = {"kind": "preset", "preset": "single_turn", "num_prompts": 12, "length_scale": 0.02}
    samples = sim.run(JOB | {"workload": workload}).trajectories.query("place == 'trained'")
    assert (len(samples), samples["prompt_id"].nunique()) == (72, 12)
    with pytest.raises(UserError, match="9 steps train on 36 prompts"):
        sim.run(JOB | {"workload": workload | {"num_epochs": 1}})
