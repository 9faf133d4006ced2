"""The cache use that policies expect, against the blocks that vLLM's own cache manager holds.

Only the models' shapes are needed. vLLM pads the pages, groups the layers, sizes the pool and allocates the blocks.
"""

import os
import subprocess
import sys
from functools import cache
from json import loads

import pytest

import sim
from executor.engines.http.metrics import read_cache
from libra.core import events as ev
from libra.core.bookkeeping.entities import Replica
from libra.core.ids import ReplicaStatus
from libra.cost.hardware import find_model
from libra.cost.serving.kv_cache import CacheGroups, KvCache
from libra.system.import_paths import import_path
from tests.support.vllm_cache_use import CACHE_BYTES, CASES

pytestmark = pytest.mark.real


@cache
def measured():
    command = [sys.executable, "-m", "tests.support.vllm_cache_use"]
    environment = os.environ | {"PYTHONPATH": import_path(), "VLLM_NO_USAGE_STATS": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    return loads(done.stdout.rpartition("FOUND")[2])


def from_the_engine(name, tp, labels):
    page = "vllm:cache_config_info{" + ",".join(f'{key}="{value}"' for key, value in labels.items()) + "} 1"
    return read_cache(page).cache(CacheGroups(find_model(name), tp))


def from_a_simulation(name, tp, labels):
    job = {
        "hardware_config": "H200",
        "model_arch_config": name,
        "cluster": {"num_nodes": 1, "gpus_per_node": tp},
        "train_gpus": 0,
        "cost": {"profile": "generic", "rollout": {"kv_cache_bytes": CACHE_BYTES}},
        "heterogeneous_rollout": {"instances": [{"tp": tp}], "engine": {"max_num_seqs": 16}},
        "workload": {"kind": "preset", "preset": "polytrace_math", "num_prompts": 1},
    }
    ready = next(step.event for step in sim.run(job).record.steps() if type(step.event) is ev.ReplicaReady)
    return KvCache(
        ready.kv_capacity_tokens, ready.kv_state_tokens, ready.kv_window_tokens, ready.kv_window_fraction
    )


def errors(name, tp, source):
    found, replica = measured()[f"{name} {tp}"], Replica(0, tp, 0, ReplicaStatus.READY)
    capacity, *use = source(name, tp, found["labels"])
    replica.kv_state_tokens, replica.kv_window_tokens, replica.kv_window_fraction = use
    return {
        context: replica.kv_tokens(int(context)) / capacity / used - 1
        for context, used in found["used"].items()
    }


@pytest.mark.parametrize("source", [from_the_engine, from_a_simulation])
@pytest.mark.parametrize(("name", "tp"), CASES)
def test_policies_expect_the_fraction_of_the_cache_that_vllm_uses(name, tp, source):
    found = errors(name, tp, source)
    assert len(found) >= 6
    assert max(map(abs, found.values())) <= 0.1, found
