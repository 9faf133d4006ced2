"""Colocation in the simulator: what a cycle costs, and what the controller refuses."""

from pathlib import Path

import pytest

import sim
from libra.config.document import load_document
from libra.core.invariants import InvariantViolation
from libra.job.resolve import resolve
from libra.record.reader import Run
from sim.validation.validate import action_durations, validate
from tests.system.tiny import write_experiment

TRAIN = Path(__file__).resolve().parents[3] / "experiments" / "train"
COLOCATED = {"colocate": True, "cluster.gpus_per_node": 4, "max_head_offpolicyness": 0}


def experiment_of(folder, changes):
    return resolve(load_document(write_experiment(folder, changes)), {}).experiment


@pytest.mark.parametrize("name", ["compare_cpu", "compare_gpu"])
def test_the_file_of_make_train_is_simulated_as_it_is(tmp_path, name):
    sim.run(TRAIN / f"{name}.yaml", out=tmp_path / "run")
    run = Run.open(tmp_path / "run")
    counts = run.actions["type"].value_counts()
    steps = run.config["total_steps"]
    assert (counts["SleepReplica"], counts["StartTrainStep"], counts["WakeReplica"]) == (
        steps,
        steps,
        steps - 1,
    )


def test_a_cycle_takes_what_the_cost_model_says_and_validates(tmp_path):
    experiment = experiment_of(tmp_path, COLOCATED)
    cost = experiment.colocation_cost()
    sim.run(tmp_path / "tiny.yaml", out=tmp_path / "run")
    run = Run.open(tmp_path / "run")
    assert list(action_durations(run, "SleepReplica")) == pytest.approx([2 * 0.073] * 4)
    assert list(action_durations(run, "PublishWeights")) == pytest.approx([cost.publish_s()])
    assert list(action_durations(run, "WakeReplica")) == pytest.approx([cost.wake_s(2)] * 2)
    # 8.2 B parameters x 12 bytes of optimizer state over 4 GPUs, there and back at 51.5 GiB/s
    assert cost.offload_s() == pytest.approx(2 * 8.19e9 * 12 / 4 / 2**30 / 51.5, rel=0.02)
    assert (run.pools["train_gpus"] * run.pools["rollout_gpus"] == 0).all()
    assert run.pools["train_gpus"].max() == run.pools["rollout_gpus"].max() == 4
    assert abs(validate(tmp_path / "run").figures[0].error_percent) < 5


def test_the_idle_trainer_takes_kv_cache_and_a_large_model_needs_no_disk(tmp_path):
    apart, together = experiment_of(tmp_path, {}), experiment_of(tmp_path, COLOCATED)
    assert together.rollout_costs()[2].kv_capacity_tokens < 0.95 * apart.rollout_costs()[2].kv_capacity_tokens
    assert together.colocation_cost().uses_ipc
    large = {
        "model_arch_config": "Qwen3-32B",
        "cluster": {"num_nodes": 4},
        "train_gpus": 32,
        "colocate": True,
    }
    large["heterogeneous_rollout.instances"] = [{"tp": 4, "count": 8}]
    cost = experiment_of(tmp_path, large).colocation_cost()
    assert cost.uses_ipc
    assert 0.6 < cost.publish_s() + cost.wake_s(4) < 3
    cost = experiment_of(tmp_path, large | {"cost.sync.mode": "disk"}).colocation_cost()
    assert not cost.uses_ipc
    assert cost.publish_s() == pytest.approx(0.5 + 61 / 1.5, rel=0.02)


@pytest.mark.parametrize("strategy", ["parallel", "serial"])
def test_broadcasts_and_train_steps_take_turns(tmp_path, strategy):
    """Steps are slow here, so the next batch is always ready when a version is published."""
    settings = {"total_steps": 4, "max_head_offpolicyness": 3, "cost.train.fixed_s": 200.0}
    settings |= {"rollout_weight_reload_strategy": strategy, "cost.sync.load_fixed_s": 5.0}
    gaps = {}
    for mode in ("direct", "host"):
        run = sim.run(write_experiment(tmp_path, settings | {"cost.sync.mode": mode}), out=tmp_path / mode)
        steps = run.train_steps
        gaps[mode] = (steps["started_s"].shift(-1) - steps["publish_finished_s"]).iloc[0]
    assert gaps["host"] == 0
    assert gaps["direct"] == pytest.approx(5.0 if strategy == "parallel" else 10.0, rel=0.15)


def test_a_step_beside_a_replica_that_is_awake_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("libra.policies.train_loop.trainer_may_step", lambda view: True)
    with pytest.raises(
        InvariantViolation, match="I11: a colocated train step starts while replica 0 is ready"
    ):
        sim.run(write_experiment(tmp_path, COLOCATED), out=tmp_path / "run")


@pytest.mark.parametrize("router", ["load_balance", "cmlfq", "cmlfq_cost"])
def test_the_first_replica_to_wake_does_not_take_all_waiting_turns(tmp_path, router):
    changes = COLOCATED | {"batch_size": 16, "max_concurrent_rollouts": 32, "max_head_offpolicyness": 1}
    changes |= {"workload": {"kind": "preset", "preset": "dapo_math", "num_prompts": 64}}
    scheduling = {"scheduler_type": router}
    if router == "cmlfq":
        scheduling["cmlfq_buckets"] = [{"name": "all", "tp": [2], "max_tokens": 100_000}]
    run = sim.run(write_experiment(tmp_path, changes), scheduling)
    resumed = run.turns[run.turns["attempt"] > 0]["replica_id"].value_counts(normalize=True)
    assert len(resumed) == 2
    assert resumed.max() < 0.75
