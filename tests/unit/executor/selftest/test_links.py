"""What the self-test makes of the links that it has timed. The GPUs and their ranks are mocks."""

import json
import os
import subprocess
import sys

import pytest
import yaml

from executor.selftest import hosts
from executor.selftest.hosts import Link
from executor.trainer.round_trip import _rounds
from libra.config.document import load_document
from libra.cost.hardware import find_gpu
from libra.job.resolve import resolve

H100 = find_gpu("H100")
NVLINK = "a:1:2 [0] NCCL INFO Channel 00/0 : 0[0] -> 1[1] via P2P/CUMEM/read"
HOST_MEMORY = "a:1:2 [0] NCCL INFO Channel 00 : 0[0] -> 1[1] via SHM/direct/direct"
GPUDIRECT = "a:1:2 [0] NCCL INFO Channel 00/0 : 4[0] -> 0[0] [receive] via NET/IB/0/GDRDMA"
HEALTHY = [Link("a", "a", 360e9), Link("b", "b", 355e9), Link("a", "b", 45e9, 0), Link("b", "a", 44e9, 0)]


def test_healthy_links_pass_with_their_speeds_and_transports():
    verdict = hosts.judge(HEALTHY, H100, f"{NVLINK}\n{GPUDIRECT}")
    assert verdict.word == "ok"
    assert "2,860 Gbit/s inside a node" in verdict.found
    assert verdict.found.endswith("transport: NET/IB, P2P/CUMEM, with GPUDirect RDMA")


@pytest.mark.parametrize(("bytes_per_s", "word"), [(12.5e9, "warning"), (1.25e8, "failed")])
def test_one_slow_link_is_named_first(bytes_per_s, word):
    verdict = hosts.judge([*HEALTHY, Link("a", "b", bytes_per_s, 3)], H100, GPUDIRECT)
    assert verdict.word == word
    assert verdict.found.startswith(f"a to b (GPU 3) has {bytes_per_s * 8 / 1e9:.0f} Gbit/s, where ")


@pytest.mark.parametrize(
    ("log", "remark"),
    [
        (HOST_MEMORY, "through host memory, and not over NVLink"),
        (GPUDIRECT.removesuffix("/GDRDMA"), "without GPUDirect RDMA, transfers"),
        (GPUDIRECT.replace("IB/0/GDRDMA", "Socket/0"), "uses sockets"),
    ],
)
def test_a_slow_transport_gets_a_warning(log, remark):
    verdict = hosts.judge(HEALTHY, H100, log)
    assert (verdict.word, remark in verdict.found) == ("warning", True)


def test_a_plugin_of_the_network_is_named_and_other_lines_are_not():
    log = (
        GPUDIRECT.replace("NET/IB", "NET/AWS Libfabric") + "\na:1:2 [0] NCCL INFO NET/Socket : Using [0]eth0"
    )
    assert hosts.judge(HEALTHY, H100, log).found.endswith("transport: NET/AWS Libfabric, with GPUDirect RDMA")


def test_unknown_hardware_gets_its_speeds_and_no_judgement():
    verdict = hosts.judge([Link("a", "b", 1.25e8), Link("b", "a", 1e8)], hosts.known_gpu("CPU"), None)
    assert verdict.word == "ok"
    assert verdict.found.startswith("0.9 Gbit/s between nodes; ")
    assert "has not judged these speeds" in verdict.found


@pytest.mark.parametrize("num_nodes", range(1, 9))
def test_every_pair_of_a_small_cluster_is_timed_once_and_alone(num_nodes):
    rounds = list(_rounds(num_nodes))
    pairs = sorted(tuple(sorted(pair)) for each in rounds for pair in each)
    assert pairs == [(a, b) for a in range(num_nodes) for b in range(a + 1, num_nodes)]
    assert all(len({node for pair in each for node in pair}) == 2 * len(each) for each in rounds)


def test_measured_links_go_into_a_simulation(tmp_path):
    costs = hosts.measured_costs([Link("a", "a", 200e9), Link("a", "b", 10e9), Link("b", "a", 5e9)], H100)
    (tmp_path / "costs.yaml").write_text(yaml.safe_dump(costs))
    job = {
        "base_config": "costs.yaml",
        "name": "a",
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-4B",
        "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    }
    job |= {
        "workload": {"kind": "preset", "preset": "dapo_math"},
        "heterogeneous_rollout": {"instances": [{"tp": 1}]},
    }
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(job))
    document = load_document(tmp_path / "job.yaml")
    collectives = resolve(document, {}).experiment.cost.train.collectives
    assert collectives.network_efficiency * H100.network_bytes_per_s == pytest.approx(5e9, rel=0.01)
    assert collectives.nvlink_reduce_efficiency * H100.node_bytes_per_s == pytest.approx(200e9, rel=0.01)


def test_h100_that_talk_at_one_gbit_fail_wherever_the_site_sends_the_log(tmp_path, monkeypatch):
    timed = json.dumps([{"source": 0, "target": 0, "bytes_per_s": 1.25e8}])
    mocks = {
        "nvidia-smi": 'for i in 0 1; do echo "$i, GPU-$i, NVIDIA H100 80GB HBM3, 81559, 1"; done',
        "ranks": f"""echo '{HOST_MEMORY}' >> "${{NCCL_DEBUG_FILE:-/dev/stdout}}"
echo 'links: {timed}'
echo 'nccl all-reduce of 16 MiB over 2 GPUs in 134 ms'""",
    }
    for program, text in mocks.items():
        (tmp_path / program).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / program).chmod(0o755)
    site = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NCCL_DEBUG_FILE": str(tmp_path / "elsewhere")}
    argv = [sys.executable, "-m", "executor", "selftest", "--only", "collective", "--out", tmp_path / "out"]
    argv += ["--set", f"executor.trainer_python={tmp_path}/ranks"]
    assert subprocess.run(argv, env=os.environ | site, capture_output=True, check=False).returncode == 1
    (row,) = json.loads((tmp_path / "out/results.json").read_text())
    assert " has 1 Gbit/s, where H100" in row["found"]
    assert row["found"].endswith("transport: SHM")
