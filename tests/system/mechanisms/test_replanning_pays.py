"""Switching the planner on does not slow a job whose lengths drift, and keeps a gain where there is one."""

import pytest

import sim
from libra.core.errors import PolicyError
from sim.runner.plan_steps import StepSimulator

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

ON = {"global_resource_planner.enabled": True, "global_resource_planner.runtime_reconfigure_training": True}


def growing(seed, model, gpu, nodes, ahead, train_gpus, replicas, reward):
    in_flight = 64 * (ahead + 1)
    return {
        "name": "growing",
        "seed": seed,
        "hardware_config": gpu,
        "model_arch_config": model,
        "cluster": {"num_nodes": nodes, "gpus_per_node": 8},
        "cost": {"profile": "libra", "sync": {"mode": "direct"}},
        "batch_size": 64,
        "n_samples": 8,
        "total_steps": 100,
        "max_concurrent_rollouts": in_flight,
        "max_batches_ahead": ahead,
        "max_head_offpolicyness": 4,
        "policies": {"training": {"on_stale": "drop"}},
        "train_gpus": train_gpus,
        "heterogeneous_rollout": {
            "instances": [replicas],
            "max_model_len": 32768,
            "scheduling": {"scheduler_type": "load_balance", "max_queue_length": in_flight},
        },
        "workload": {
            "kind": "preset",
            "preset": "polytrace_long_math",
            "num_prompts": 6400,
            "max_context_tokens": 32768,
            "reward_probability": reward,
            "drift": {"from_mean_tokens": 1000, "to_mean_tokens": 9500},
        },
        "sim": {"metrics_period_s": 0},
    }


CAN_GAIN = growing(4329, "Qwen3-8B", "H200", 1, 2, 4, {"tp": 2, "count": 2}, 0.8)


def ratio(job, settings=None):
    off, on = (sim.run(job, set=(settings or {}) | each, record="summary").summary for each in ({}, ON))
    return on["trained_tokens_per_s"] / off["trained_tokens_per_s"]


def test_a_growing_job_is_not_slowed_for_a_gain_within_the_models_error():
    assert ratio(growing(4227, "Qwen3-14B", "H20", 2, 4, 6, {"tp": 2, "count": 5}, 0.65)) >= 0.98


def test_a_growing_job_keeps_a_gain_that_a_simulation_confirms_and_replays():
    run = sim.run(CAN_GAIN, set=ON)
    fixed = sim.run(CAN_GAIN, record="summary")
    assert run.summary["trained_tokens_per_s"] >= 1.04 * fixed.summary["trained_tokens_per_s"]
    (reason,) = run.plans.iloc[1:].query("status == 'applied'")["reason"]
    assert reason.endswith("simulated")
    assert not sim.replay(run).difference


def test_a_run_whose_simulations_fail_keeps_its_layout_and_says_so(monkeypatch):
    def fail(*arguments):
        raise PolicyError("no such column")

    monkeypatch.setattr(StepSimulator, "__call__", fail)
    run = sim.run(CAN_GAIN, set=ON)
    assert run.summary["num_plan_changes"] == 0
    assert run.plans["declined"].str.contains("failed: no such column").any()


def test_a_short_job_whose_responses_shrink_does_not_restart_its_large_trainer():
    settings = {
        "batch_size": 256,
        "total_steps": 84,
        "max_concurrent_rollouts": 512,
        "max_head_offpolicyness": 2,
        "policies.training.on_stale": "wait",
        "heterogeneous_rollout.max_model_len": 24576,
        "heterogeneous_rollout.scheduling.max_queue_length": 512,
        "workload.preset": "polytrace_math",
        "workload.num_prompts": 25600,
        "workload.max_context_tokens": 24576,
        "workload.drift": {"from_mean_tokens": 600, "to_mean_tokens": 200},
    }
    job = growing(1001, "Qwen3-30B-A3B", "H100", 3, 2, 16, {"tp": 1, "count": 8}, 0.5)
    assert ratio(job, settings) >= 0.98
