"""Each of the benchmark's reference methods trains a tiny model on vLLM and Megatron, with played-back lengths."""

import pytest
import yaml

from libra.record.reader import Run
from tests.real.test_run import ROOT, Command, assert_replays, attempts_of, model, steps_of
from tests.support.references import REFERENCES

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]

__all__ = ["model"]

JOB = {
    "base_config": str(ROOT / "experiments" / "benchmark" / "methods.yaml"),
    "name": "references",
    "hardware_config": "CPU",
    "model_arch_config": "Qwen3-tiny",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "train_gpus": 1,
    "total_steps": 3,
    "batch_size": 8,
    "n_samples": 2,
    "max_concurrent_rollouts": 16,
    "max_head_offpolicyness": 2,
    "workload": {"kind": "preset", "preset": "dapo_math", "num_prompts": 8, "num_epochs": 30}
    | {"length_scale": 0.005, "max_new_tokens": 100, "max_context_tokens": 2000},
    "heterogeneous_rollout": {
        "instances": [{"tp": 1}],
        "max_model_len": 2048,
        "engine": {"max_num_seqs": 16, "block_size": 32},
    },
    "executor": {
        "playback": True,
        "sampling": {"max_new_tokens": 128},
        "engines": {"dtype": "float32", "kv_cache_memory_bytes": 2**25},
        "trainer": {"dtype": "float32", "max_seq_length_tokens": 2048},
    },
}
COLOCATED = ("colocate=true", "cluster.gpus_per_node=1")
TWO_REPLICAS = "heterogeneous_rollout.instances=[{tp: 1, count: 2}]"
TWO_SIZES = "heterogeneous_rollout.instances=[{tp: 1}, {tp: 2}]"
STREAMING = ("colocate=true", "cluster.gpus_per_node=2", "train_gpus=2", TWO_REPLICAS)
ON_SECOND_REPLICA = "type == 'SubmitTurn' and replica_id == 1"
CASES = {  # Settings, and a query for actions that show the method at work.
    "sync": (COLOCATED, "type == 'SleepReplica'"),
    "one_step": ((), "type == 'LoadWeights'"),
    "pipelinerl": ((), "type == 'LoadWeights'"),
    "april": (COLOCATED, "type == 'SleepReplica'"),
    "rollpacker": ((), "type == 'RequeueGroup'"),
    "seer": ((*COLOCATED, "heterogeneous_rollout.scheduling.chunk_tokens=16"), "policy == 'Seer'"),
    "laminar": ((TWO_REPLICAS,), "type == 'LoadWeights' and policy == 'Laminar'"),
    "greso": (COLOCATED, "type == 'SkipGroup'"),
    "built_in": (STREAMING, "type == 'AccumulateGradients'"),
    "pace": (STREAMING, "policy == 'PaceAdmission'"),
    "overlap": (STREAMING, "policy == 'OverlapTraining'"),
    "cmlfq": (
        (TWO_SIZES, "global_resource_planner.require_heterogeneous_rollout_tp=true"),
        ON_SECOND_REPLICA,
    ),
    # Under its authors' rules, a first turn leaves the short bucket only if that is full.
    "cmlfq_router": ((TWO_SIZES, "heterogeneous_rollout.scheduling.max_queue_length=4"), ON_SECOND_REPLICA),
}
# CI collects this file without running it, and so notices a reference that has no case.
EVERY_CASE = [pytest.param(name, *CASES[name], id=name) for name in REFERENCES]


@pytest.mark.parametrize(("name", "sets", "query"), EVERY_CASE)
def test_a_reference_trains_and_replays(name, sets, query, model, tmp_path):
    (file := tmp_path / "job.yaml").write_text(yaml.safe_dump(JOB), encoding="utf-8")
    entry = ("-m", "executor", "run", "--cell", f"method={name}")
    sync = "direct" if "colocate=true" in sets else "disk"
    command = Command(
        str(file), model, tmp_path / "run", *sets, f"executor.weight_sync.mode={sync}", entry=entry
    )
    assert command.end() == 0, command.text()
    command.assert_gone()
    assert [row["version"] for row in steps_of(command.out)] == [1, 2, 3]
    (attempt,) = attempts_of(command.out)
    assert_replays(attempt)
    assert not Run.open(attempt).actions.query(query).empty
