"""`selftest` on two hosts of the test cluster: as they are, and with one planted fault at a time."""

import os
import re
import sys
import tarfile

import pytest

from executor.selftest.checks import CHECKS
from tests.real.slurm.hosts import ADDRESSES
from tests.support.slurm import until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800)]

JOB = """
model: Qwen/Qwen3-0.6B
data: missing.jsonl
reward: missing.py:score
hardware_config: CPU
cluster: {num_nodes: 2, gpus_per_node: 2}
slurm: {nodes: "node[1-2]"}
colocate: true
train_gpus: 4
trainer: {train_tp_size: 1, train_cp_size: 2}
stream_training: true
heterogeneous_rollout: {instances: [{tp: 1, count: 4}], max_model_len: 1024}
"""
WITHOUT_ENGINES = "hosts,python,disk,shared_folder,locks,renames,network,collective"


def selftest(hosts, *words, only=WITHOUT_ENGINES, out=None, **env):
    """Return the exit status, each check's word and line, and the archive's files. No process may be left."""
    job, out = hosts.shared / "job.yaml", out or hosts.shared / "test"
    job.write_text(JOB)
    done = hosts.executor("selftest", job, "--submit", "--out", out, f"--only={only}", *words, **env)
    print(done.stdout, done.stderr)
    rows = {
        name: (word, found)
        for name, word, found in re.findall(r"(?m)^(\w+) +(\w+) +\d+ s  (.*)", done.stdout)
    }
    assert list(rows) == only.split(",")
    until(lambda: not hosts.processes(), 60.0)
    with tarfile.open(out / "selftest.tar.gz") as archive:
        files = {
            each.name.removeprefix("selftest/"): archive.extractfile(each).read().decode() for each in archive
        }
    return done.returncode, rows, files


def job_log(files):
    (text,) = (text for name, text in files.items() if name.startswith("logs/slurm-"))
    return text


def not_ok(rows):
    return {name: word for name, (word, _) in rows.items() if word != "ok"}


def cover(hosts, node, folder):
    """Give one node an empty folder of its own in this place."""
    assert hosts.run(node, "mount", "-t", "tmpfs", "tmpfs", folder).returncode == 0


def test_every_check_passes(hosts):
    status, rows, files = selftest(hosts, only=",".join(CHECKS))
    assert (status, not_ok(rows)) == (0, {"gpus": "skipped"})
    assert all("on 2 nodes" in rows[name][1] for name in list(CHECKS)[9:])
    assert "checks/loan/run/logs/replica_1.log" in files


def test_one_run_takes_whole_nodes(hosts):
    status, rows, _ = selftest(hosts, only="whole_nodes")
    assert (status, not_ok(rows)) == (0, {})
    assert re.match(
        "experts on 4 ranks with TP 2, PP 2 and EP 2, .* DP 2, on 2 nodes", rows["whole_nodes"][1]
    )


def test_the_archive_has_logs_and_versions_and_no_secret(hosts):
    secrets = {
        "HF_TOKEN": "first-secret-1",
        "NCCL_SITE_KEY": "second-secret-2",
        "DB_PASSWORD": "third-secret-3",
    }
    (hosts.shared / "token").write_text("fourth-secret-4")
    prologue = f"['export LATE_TOKEN=$(cat {hosts.shared}/token)', env]"
    proxy = "http://user:fifth-secret-5@127.0.0.1:9"
    status, rows, files = selftest(hosts, f"--set=slurm.prologue={prologue}", https_proxy=proxy, **secrets)
    assert (status, not_ok(rows)) == (0, {})
    assert re.fullmatch(r"[\d.]+ Gbit/s between nodes; .*not judged.*transport: TCP", rows["collective"][1])
    assert "lines of the prologue's output are left out" in job_log(files)
    assert not [name for name, text in files.items() if "-secret-" in text]
    assert '"megatron-core"' in files["checks/python/executor.trainer_python-node2.log"]
    assert "checks/collective/rank-1.log" in files
    assert sorted(path.name for path in hosts.shared.iterdir()) == ["home", "job.yaml", "test", "token"]
    assert not list((hosts.shared / "home").iterdir())


def test_after_a_dead_link_the_runs_use_one_host(hosts):
    assert hosts.run("node2", "ip", "route", "add", "unreachable", ADDRESSES["node1"]).returncode == 0
    status, rows, _ = selftest(hosts, "--set=executor.heartbeat_timeout_s=20", only="network,colocation")
    assert (status, not_ok(rows)) == (1, {"network": "failed"})
    assert re.match("node node2 is lost: .*; the nodes must reach each other", rows["network"][1])
    assert re.search("on one node; .*since network failed", rows["colocation"][1])


def test_a_slow_link_is_named_with_its_speed(hosts):
    rule = "qdisc replace dev eth0 root tbf rate 20mbit burst 64kb latency 50ms"
    assert hosts.run("node2", "tc", *rule.split()).returncode == 0
    status, rows, files = selftest(hosts, only="collective")
    assert (status, not_ok(rows)) == (1, {"collective": "failed"})
    speed = re.match(r"node2 to node1 has ([\d.]+) Gbit/s, where the best link has", rows["collective"][1])
    assert 0.005 < float(speed[1]) < 0.022
    assert "network_efficiency" in files["costs.yaml"]


def test_a_folder_that_one_node_lacks(hosts):
    (hosts.shared / "scratch").mkdir()
    cover(hosts, "node2", hosts.shared / "scratch")
    status, rows, _ = selftest(hosts, only="shared_folder,collective", out=hosts.shared / "scratch/test")
    assert (status, not_ok(rows)) == (1, {"shared_folder": "failed"})
    assert rows["shared_folder"][1].endswith(
        "on node2; mount it there, or give an --out that all nodes share"
    )
    assert "between nodes" in rows["collective"][1]


def test_a_nearly_full_disk(small_disk, hosts):
    status, rows, _ = selftest(hosts, only="hosts,disk,shared_folder,locks,renames", out=small_disk / "test")
    assert (status, not_ok(rows)) == (1, {"disk": "failed"})
    assert re.match(r"0.06 GiB are free .*; free space", rows["disk"][1])


def test_a_python_that_one_node_lacks(hosts):
    (python := hosts.shared / "env/python").parent.mkdir()
    python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    cover(hosts, "node2", python.parent)
    status, rows, _ = selftest(hosts, f"--set=executor.trainer_python={python}", only="python,collective")
    assert (status, not_ok(rows)) == (1, {"python": "failed", "collective": "failed"})
    assert re.match(r"executor.trainer_python: .* on node2 .*; name a Python that", rows["python"][1])


def test_a_wrong_interface_fails_the_collective_and_keeps_its_logs(hosts):
    status, rows, files = selftest(hosts, only="network,collective", GLOO_SOCKET_IFNAME="ib7")
    assert (status, not_ok(rows)) == (1, {"collective": "failed"})
    assert re.search("ib7.*; check .*GLOO_SOCKET_IFNAME", rows["collective"][1])
    assert "Traceback" in files["checks/collective/rank-0.log"] + files["checks/collective/rank-1.log"]


def test_a_job_that_dies_still_leaves_a_table_and_an_archive(hosts):
    status, rows, files = selftest(hosts, "--set=slurm.prologue=[module load cuda]", only="hosts,disk")
    assert (status, not_ok(rows)) == (1, {"hosts": "failed", "disk": "skipped"})
    assert "module: command not found" in rows["hosts"][1]
    assert "lines of the prologue's output are left out" in job_log(files)
    assert not [name for name, text in files.items() if re.search("module( load|: command)", text)]


def test_check_keeps_the_logs_of_a_failed_collective(hosts, model):
    sets = (f"executor.model_path={model}", "cluster={num_nodes: 2, gpus_per_node: 2}")
    words = ("check", "executor_cipher_cpu", "--submit", "--out", hosts.shared / "run")
    done = hosts.executor(*words, *(f"--set={each}" for each in sets), GLOO_SOCKET_IFNAME="ib7")
    assert done.returncode == 2
    folder = re.search(r"\(logs: (.*)\)", done.stderr)[1]
    assert sorted(os.listdir(folder)) == ["rank-0.log", "rank-1.log"]
