"""GPU time adds up, and the setting that a bottleneck suggests does help."""

from pathlib import Path

import pytest

import sim
from libra.config.document import load_document
from sim.results._explaining.explanation import mean_bottleneck
from sim.sweeps.grid import expand
from tests.system.tiny import TURNS, write_experiment

AGENT = {
    "workload": {"kind": "preset", "preset": "search_r1", "num_prompts": 96},
    "batch_size": 16,
    "max_concurrent_rollouts": 64,
    "total_steps": 6,
}
MATH = AGENT | {"workload": {"kind": "preset", "preset": "dapo_math", "num_prompts": 96}}
ROLLOUTS = {"train_gpus": 0, "heterogeneous_rollout.instances": [{"tp": 2, "count": 4}]}
ENGINE = "heterogeneous_rollout.engine"


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"train_gpus": 0},
        {"colocate": True, "cluster.gpus_per_node": 4},
        {"partial_rollout": False, "sync_interval": 2},
        {"global_resource_planner": {"enabled": True, "elastic_hybrid_planning_enabled": True}},
    ],
    ids=["split", "rollouts", "colocated", "draining", "elastic"],
)
def test_the_parts_of_gpu_time_add_up_to_the_cluster(tmp_path, changes):
    run = sim.run(write_experiment(tmp_path, MATH | changes), record="summary")
    (spent,) = run.gpu_time().to_dict("records")
    num_gpus = changes.get("cluster.gpus_per_node", 8)
    assert sum(spent.values()) == pytest.approx(num_gpus * run.summary["makespan_s"], rel=1e-3)
    assert spent["decode"] > 10 * spent["prefill"] > 0
    assert ("training" in spent) == (changes.get("train_gpus") != 0)


def test_a_lone_request_spends_its_time_to_first_token_in_prefill(tmp_path):
    workload = {"kind": "requests", "path": "one.csv"}
    experiment = write_experiment(tmp_path, ROLLOUTS | {"n_samples": 1, "workload": workload})
    (tmp_path / "one.csv").write_text("t,prompt_tokens,output_tokens\n0,9000,200\n")
    run = sim.run(experiment)
    (turn,), (spent,) = run.turns.itertuples(), run.gpu_time().to_dict("records")
    assert spent["prefill"] == pytest.approx(2 * (turn.first_token_s - turn.started_s))
    assert spent["decode"] == pytest.approx(2 * (turn.finished_s - turn.first_token_s))
    assert "recompute" not in spent


def test_without_a_prefix_cache_every_earlier_context_is_recomputed(tmp_path):
    run = sim.run(write_experiment(tmp_path, ROLLOUTS | AGENT | {f"{ENGINE}.enable_prefix_caching": False}))
    assert run.summary["lost_prefix_tokens"] == run.turns["prefix_tokens"].sum() > 0
    spent = run.gpu_time().iloc[0]
    repeated = run.turns["prefix_tokens"].sum() / run.turns["prompt_tokens"].sum()
    assert spent["recompute"] / (spent["recompute"] + spent["prefill"]) == pytest.approx(repeated, rel=0.02)


LONG_CONTEXTS = {"n_samples": 1, "workload": {"kind": "turns", "path": "long.csv"}}
SMALL_CACHE = {
    "heterogeneous_rollout.instances": [{"tp": 1}],
    "heterogeneous_rollout.gpu_memory_utilization": 0.32,
    "cluster.gpus_per_node": 1,
    "train_gpus": 0,
    "max_concurrent_rollouts": 6,
    **LONG_CONTEXTS,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("concurrency", MATH | {"max_concurrent_rollouts": 4}),
        ("staleness", MATH | {"max_head_offpolicyness": 0}),
        ("staleness", MATH | {"max_head_offpolicyness": 0, "colocate": True, "cluster.gpus_per_node": 4}),
        ("sync", {"cost.sync.mode": "disk", "total_steps": 4, "workload.repeat": 8}),
        ("recompute", ROLLOUTS | LONG_CONTEXTS | {f"{ENGINE}.enable_prefix_caching": False}),
        ("kv_cache", SMALL_CACHE),
        ("arrivals", ROLLOUTS | {"n_samples": 1, "workload": {"kind": "requests", "path": "slow.csv"}}),
        (
            "imbalance",
            MATH
            | ROLLOUTS
            | {
                "heterogeneous_rollout.instances": [{"tp": 4}, {"tp": 1, "count": 4}],
                "max_concurrent_rollouts": 256,
            },
        ),
    ],
)
def test_the_suggested_setting_shortens_the_run(tmp_path, kind, changes):
    experiment = write_experiment(tmp_path, changes)
    (tmp_path / "slow.csv").write_text("t,prompt_tokens,output_tokens\n0,100,20\n30,100,20\n")
    turns = [f"{name},{turn},{9000 + 50 * turn},30,shell,0.1" for name in range(24) for turn in range(6)]
    (tmp_path / "long.csv").write_text("\n".join([TURNS.splitlines()[0], *turns]))
    before = sim.run(experiment, record="summary")
    limit = before.bottleneck
    assert limit.kind == kind, limit
    assert ("long trajectories" in limit.cause) == (kind == "staleness")
    assert all(f"{key}=" in str(limit) for key in limit.settings)
    assert ("kv_aware" in str(limit)) == (kind == "kv_cache")
    after = sim.run(experiment, set=limit.settings, record="summary")
    assert after.summary["makespan_s"] < 0.95 * before.summary["makespan_s"], limit


def test_contexts_that_weight_loads_flush_are_not_blamed_on_a_full_cache(tmp_path):
    short_steps = {
        "batch_size": 2,
        "total_steps": 12,
        "max_head_offpolicyness": 12,
        "cost.sync.mode": "direct",
    }
    replicas = {
        "heterogeneous_rollout.instances": [{"tp": 2}],
        "max_concurrent_rollouts": 16,
        "cluster.gpus_per_node": 6,
    }
    experiment = write_experiment(tmp_path, LONG_CONTEXTS | short_steps | replicas)
    turns = [f"{name},0,30000,{300 + 200 * (name % 16)},," for name in range(40)]
    (tmp_path / "long.csv").write_text("\n".join([TURNS.splitlines()[0], *turns]))
    run = sim.run(experiment)
    crossing = run.turns[run.turns.version_first < run.turns.version_last]
    assert (crossing.recomputed_tokens >= 30000).all()
    assert len(crossing) > 10
    assert run.bottleneck.kind == "recompute", run.bottleneck
    assert run.bottleneck.settings == {f"{ENGINE}.keep_prefix_cache_on_load": True}


@pytest.mark.parametrize(
    ("kind", "changes", "named", "applied"),
    [
        ("trainer", AGENT | {"cost.train.fixed_s": 300.0}, "train_gpus", None),
        ("unassigned", AGENT | {"train_gpus": 0}, "instances", ROLLOUTS),
        (
            "tail",
            MATH | ROLLOUTS | {"max_concurrent_rollouts": 256},
            "larger tp",
            {"heterogeneous_rollout.instances": [{"tp": 8}]},
        ),
    ],
)
def test_other_bottlenecks_name_what_to_change(tmp_path, kind, changes, named, applied):
    experiment = write_experiment(tmp_path, changes)
    before = sim.run(experiment, record="summary")
    assert (before.bottleneck.kind, named in before.bottleneck.advice) == (kind, True), before.bottleneck
    if applied:
        assert (
            sim.run(experiment, set=applied, record="summary").summary["makespan_s"]
            < before.summary["makespan_s"]
        )


@pytest.mark.parametrize("changes", [{"max_head_offpolicyness": 0}, {"max_head_offpolicyness": 9}, ROLLOUTS])
def test_trajectories_of_one_length_are_not_blamed_for_a_tail(tmp_path, changes):
    workload = {"n_samples": 1, "workload": {"kind": "turns", "path": "even.csv"}, "total_steps": 2}
    experiment = write_experiment(tmp_path, AGENT | workload | changes)
    rows = [f"{name},0,100,2000,,0" for name in range(32)]
    (tmp_path / "even.csv").write_text("\n".join([TURNS.splitlines()[0], *rows]))
    limit = mean_bottleneck([sim.run(experiment).record], simulate=False)
    assert limit.kind in ("staleness", "tail")
    assert "because" not in limit.cause


@pytest.mark.slow
def test_a_sweep_explains_its_winner(tmp_path):
    sweep = {"seeds": 4, "axes": {"max_concurrent_rollouts": [4, 6, 32]}}
    text = " ".join(
        sim.sweep(write_experiment(tmp_path, MATH | {"sweep": sweep}), record="summary").details().split()
    )
    assert "moved most: rollout wait per step from" in text
    assert "4 % 32 % difference" in text
    assert "bottleneck of 4: The trainer waits for rollouts" in text


def test_the_quickstart_has_a_tuned_baseline_colocation_and_libras_methods():
    root = Path(__file__).resolve().parents[2]
    assert "sim sweep quickstart\n" in (root / "Makefile").read_text()
    grid = expand(load_document(root / "experiments" / "quickstart_methods.yaml"))
    arms = [cell.resolve().experiment for cell in grid.cells if cell.seed == grid.cells[0].seed]
    assert [arm.colocate for arm in arms].count(True) == 1
    assert [arm.global_resource_planner.enabled for arm in arms].count(True) == 3
    last = arms[-1]
    assert last.global_resource_planner.elastic_hybrid_planning_enabled
    assert last.heterogeneous_rollout.scheduling["scheduler_type"] == "cmlfq_cost"


@pytest.mark.parametrize(
    ("kinds", "changes"),
    [
        ({"sync"}, {}),
        ({"staleness", "tail", "concurrency"}, {"cost.rollout.step_time_factors": {2: 100}}),
        ({"trainer"}, {"cost.train.fixed_s": 40.0}),
    ],
)
def test_a_slow_disk_is_the_bottleneck_only_while_nothing_is_slower(tmp_path, kinds, changes):
    disk = {"cost.sync.mode": "disk", "max_head_offpolicyness": 0, "total_steps": 4, "workload.repeat": 4}
    run = sim.run(write_experiment(tmp_path, disk | changes), record="summary")
    assert run.summary["sync_s"] > 0.1 * run.summary["step_s"]
    assert mean_bottleneck([run.record], simulate=False).kind in kinds


def test_recomputation_is_not_blamed_where_replicas_mostly_idle(tmp_path):
    changes = ROLLOUTS | LONG_CONTEXTS | {f"{ENGINE}.enable_prefix_caching": False}
    experiment = write_experiment(tmp_path, changes)
    turns = [f"{name},{turn},{9000 + 50 * turn},30,shell,60" for name in range(24) for turn in range(6)]
    (tmp_path / "long.csv").write_text("\n".join([TURNS.splitlines()[0], *turns]))
    run = sim.run(experiment, record="summary")
    assert run.summary["gpu_recompute_share"] > 0.2 * run.summary["gpu_generation_share"]
    assert mean_bottleneck([run.record], simulate=False).kind == "concurrency"
