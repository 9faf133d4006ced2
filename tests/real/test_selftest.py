"""`selftest` on this machine, with planted faults that need no cluster."""

import os
import re
import signal
import socket
import subprocess
import sys

import psutil
import pytest

from tests.support.slurm import until

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]


def start(out, only, *sets, **env):
    argv = [sys.executable, "-m", "executor", "selftest", f"--out={out}", f"--only={only}"]
    argv += [f"--set={each}" for each in sets]
    return subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, env=os.environ | env)


def rows_of(process, out, status=1):
    """Return each check's line, once no process of the self-test is left."""
    table, _ = process.communicate()
    assert process.returncode == status, table
    until(lambda: not programs_in(out), 60.0)
    assert (out / "selftest.tar.gz").exists()
    return {
        name: f"{word}: {found}" for name, word, found in re.findall(r"(?m)^(\w+) +(\w+) +\d+ s  (.*)", table)
    }


def programs_in(out):
    found = psutil.process_iter(["environ"])
    return [each for each in found if str(out) in (each.info["environ"] or {}).get("CUDA_CACHE_PATH", "")]


def script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


@pytest.mark.parametrize(
    ("used_mib", "needed", "line"),
    [
        (0, 2, "needs 2 GPUs of this machine, which has 1; use fewer"),
        (40960, 1, "40.0 GiB of GPU 0 .* stop what"),
    ],
    ids=["missing", "busy"],
)
def test_a_gpu_that_cannot_be_used(tmp_path, used_mib, needed, line):
    script(tmp_path / "nvidia-smi", f"echo 0, GPU-a, NVIDIA H100, 81559, {used_mib}")
    sets = ("hardware_config=H100", f"cluster={{num_nodes: 1, gpus_per_node: {needed}}}")
    process = start(
        out := tmp_path / "out", "gpus,network,swap", *sets, PATH=f"{tmp_path}:{os.environ['PATH']}"
    )
    rows = rows_of(process, out)
    assert re.match(f"failed: .*{line}", rows["gpus"])
    assert rows["swap"].startswith("skipped: it needs 3 GPUs")


def test_ports_that_are_taken(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        ports = f"executor.engines.ports='{server.getsockname()[1]}'"
        rows = rows_of(start(out := tmp_path / "out", "hosts,locks", ports), out)
    assert re.match(r"failed: ports: \d+ on 127.0.0.1 is busy; stop what uses it", rows["hosts"])
    assert rows["locks"].startswith("ok: ")


def test_a_python_without_vllm_is_named_by_its_check_and_by_a_run(tmp_path):
    bare = script(tmp_path / "python", f'exec {sys.executable} -S "$@"')
    process = start(out := tmp_path / "out", "python,disk,engine", f"executor.engines.python={bare}")
    rows = rows_of(process, out)
    assert re.match(
        "failed: executor.engines.python: .* no vllm on this machine; name a Python", rows["python"]
    )
    assert rows["disk"].startswith("ok: ")
    assert re.match("failed: .*executor.engines.python: .* has no vLLM; ", rows["engine"])


def test_an_interrupt_ends_a_hung_program_and_keeps_the_rows_so_far(tmp_path):
    hung = script(tmp_path / "python", f"touch {tmp_path}/began; sleep 1000")
    process = start(out := tmp_path / "out", "hosts,python,disk", f"executor.trainer_python={hung}")
    until((tmp_path / "began").exists, 300.0)
    process.send_signal(signal.SIGTERM)
    rows = rows_of(process, out, status=130)
    assert [line.partition(":")[0] for line in rows.values()] == ["ok", "failed", "skipped"]
