"""The costs follow what was measured on an H200."""

from dataclasses import replace

import pytest

import sim
from benchmarks.studies import h200_costs
from benchmarks.studies.random_jobs.grid import placeholder
from benchmarks.studies.random_jobs.jobs import draw_job
from benchmarks.studies.random_jobs.simulating import resolved_of
from libra.cost.hardware import find_gpu, find_model
from libra.cost.training.groups import effective_length
from libra.cost.training.layout import TrainLayout
from libra.cost.training.step_time import ComputeConfig, TrainCostConfig, forward_time

EXPLAINED = {
    "Step: Qwen3-0.6B": 0.15,
    "Rank: Qwen3-8B, CP 4 x DP 2, one sequence": 0.30,
    "Rank: Qwen3-8B, CP 4 x DP 2, ragged": 0.17,
}
"""docs/studies/h200.md gives the causes."""


@pytest.mark.parametrize("part", ["steps", "shared_gpu", "chunks", "ranks"])
def test_every_stored_measurement_is_met_within_a_tenth(part):
    rows = list(getattr(h200_costs, part)())
    assert len(rows) >= 2
    assert {row.name: row.error for row in rows if abs(row.error) > EXPLAINED.get(row.name, 0.10)} == {}


def test_attention_is_priced_by_the_sum_of_squared_lengths():
    assert effective_length([1000, 3000], TrainCostConfig()) == (1000**2 + 3000**2) / 4000
    assert effective_length([1000, 3000], TrainCostConfig(weighted_attention=False)) == 2000
    assert effective_length([], TrainCostConfig()) == 0


@pytest.mark.parametrize(
    "settings",
    [{}, {"trainer.implementation": "generic"}, {"trainer.share_prompts": True}, {"stream_training": True}],
    ids=str,
)
def test_a_long_tail_lengthens_a_train_step_of_the_same_tokens(tmp_path, settings):
    def train_s(lengths):
        rows = (f"0,{i // 8},96,{n - 96}\n" for i, n in enumerate(lengths))
        (tmp_path / "rollouts.csv").write_text("step,prompt_id,prompt_tokens,output_tokens\n" + "".join(rows))
        job = {
            "hardware_config": "H100",
            "cluster": {"num_nodes": 1, "gpus_per_node": 8},
            "model_arch_config": "Qwen3-8B",
            "workload": str(tmp_path / "rollouts.csv"),
            "train_gpus": 4,
            "trainer": {"train_tp_size": 4, "implementation": "libra"},
            "heterogeneous_rollout": {"instances": [{"tp": 4}], "max_model_len": 40960},
            "batch_size": len(lengths),
            "n_samples": 8,
            "total_steps": 1,
            "max_head_offpolicyness": 0,
            "cost": {"profile": "generic", "train": {"fixed_s": 0}},
        }
        step = sim.run(job, set=settings).train_steps.iloc[0]
        assert step.num_tokens == sum(lengths)
        return step.finished_s - step.started_s + step.streamed_s

    assert train_s(([4096] * 7 + [36864]) * 8) > 1.1 * train_s([8192] * 64)


@pytest.mark.parametrize(("length", "measured_share"), [(40960, 0.246), (8192, 0.314), (4096, 0.337)])
def test_attention_with_cp_takes_more_than_its_share(length, measured_share):
    def attention_s(cp):
        layout = TrainLayout(cp=cp, micro_batch_tokens=40960, implementation="libra")
        modelled = find_gpu("H200"), find_model("Qwen3-8B"), layout, ComputeConfig()
        return forward_time(*modelled, 40960, length).attention_s

    assert attention_s(4) > attention_s(1) / 4
    assert attention_s(4) / attention_s(1) == pytest.approx(measured_share, rel=0.1)


def test_a_random_job_restarts_its_trainer_for_a_plan():
    job = draw_job(1006)
    experiment = resolved_of(job, placeholder(job)).experiment
    costs, before = experiment.transition_cost(), experiment.train_layout()
    assert costs.resize_by_plan(before, replace(before, dp=2 * before.dp)) == costs.restart()
