"""How much training a colocated trainer hides in the tail of a batch, under today's rule and that of version 0.5."""

import numpy as np
import pandas as pd
import pytest

import sim
from tests.fixtures.write_streamed import JOB

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

STREAM = {"stream_training": True}


def job_of(folder, table, batch_size, model, tp, train_tp, train_cp):
    table["prompt_id"] = np.arange(len(table)) // 8
    table.to_csv(folder / "table.csv", index=False)
    return {
        "name": "tail",
        "hardware_config": "H100",
        "model_arch_config": model,
        "cost": {"profile": "generic"},
        "cluster": {"num_nodes": 2, "gpus_per_node": 8},
        "colocate": True,
        "train_gpus": 16,
        "n_samples": 8,
        "batch_size": batch_size,
        "total_steps": len(table) // batch_size,
        "max_head_offpolicyness": 0,
        "max_concurrent_rollouts": batch_size,
        "heterogeneous_rollout": {
            "max_model_len": 16384,
            "instances": [{"tp": tp, "count": 16 // tp}],
            "scheduling": {"max_queue_length": 4096},
        },
        "trainer": {"train_tp_size": train_tp, "train_cp_size": train_cp, "micro_batch_tokens": 16384},
        "workload": {"kind": "turns", "path": str(folder / "table.csv"), "order": "file"},
    }


def with_slow_reward(folder, reward_s, num_steps=3):
    """All answers end together, and then one reward of each batch takes long."""
    ids = np.arange(256 * num_steps)
    table = pd.DataFrame({"trajectory_id": ids, "turn": 0, "prompt_tokens": 200, "output_tokens": 4000})
    table["tool_latency_s"] = np.where(ids % 256 == 0, reward_s, 0.01)
    return job_of(folder, table, 256, "Qwen2.5-14B", 8, 4, 1)


def hidden_share(job):
    plain, streamed = (sim.run(each, record="summary").summary for each in (job, job | STREAM))
    return (plain["step_s"] - streamed["step_s"]) / plain["step_train_s"]


def test_all_gpus_train_while_only_a_reward_is_outstanding(tmp_path):
    train_s = sim.run(with_slow_reward(tmp_path, 0.01), record="summary").summary["step_train_s"]
    job = with_slow_reward(tmp_path, round(train_s))
    assert hidden_share(job) > 0.85


def test_parts_are_large_enough_to_finish_the_complete_groups_behind_a_straggler(tmp_path):
    lengths = np.random.default_rng(0).integers(100, 300, 4 * 512)
    lengths[::512] = (6000, 9000, 7000, 10000)
    table = pd.DataFrame({"prompt_tokens": 1300, "output_tokens": lengths})
    job = job_of(tmp_path, table, 512, "Qwen2.5-7B", 4, 1, 4)
    assert hidden_share(job) > 0.75


@pytest.mark.parametrize(("bound", "sleeps"), [(0, True), (1, False)])
def test_the_last_replica_stays_awake_while_the_staleness_bound_allows_further_samples(
    tmp_path, bound, sleeps
):
    table = pd.DataFrame({"trajectory_id": range(64), "turn": 0, "prompt_tokens": 200, "output_tokens": 100})
    table["tool_latency_s"] = 50.0
    job = job_of(tmp_path, table, 32, "Qwen2.5-14B", 8, 4, 1) | STREAM | {"max_head_offpolicyness": bound}
    slept_s = sim.run(job).record.actions.query("type == 'SleepReplica'")["t_s"]
    assert (slept_s < 50).sum() == (2 if sleeps else 0)


def test_the_last_replica_stays_awake_while_a_group_may_be_replaced():
    run = sim.run(JOB, set={"workload.num_prompts": 200, "policies.training.dynamic_sampling": True})
    parts = run.record.actions.query("type == 'AccumulateGradients'")
    assert {len(ranks) for ranks in parts["dp_ranks"]} == {1}
