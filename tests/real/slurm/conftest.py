"""Real Slurm clusters, which `make install-system` installs.

`hosts` is a cluster of separate hosts, for whole jobs. `slurm` shares this machine's network, for tests that start
steps from their own process.
"""

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.real.slurm.hosts import Hosts, why_unavailable
from tests.support.slurm import SlurmCluster


def _unavailable(reason):
    (pytest.fail if os.environ.get("REQUIRE_SYSTEM_PACKAGES") else pytest.skip)(reason)


@pytest.fixture
def start_hosts(tmp_path, monkeypatch):
    """Start a cluster that shares `tmp_path`. Slurm's clients in this process then run on its login host."""
    if reason := why_unavailable():
        _unavailable(reason)
    with contextlib.ExitStack() as stack:

        def start(**options):
            hosts = stack.enter_context(Hosts(tmp_path, **options))
            monkeypatch.setenv("PATH", f"{hosts.clients}:{os.environ['PATH']}")
            return hosts

        yield start


@pytest.fixture
def hosts(start_hosts):
    return start_hosts()


@pytest.fixture(scope="session")
def slurm_cluster():
    if os.geteuid() != 0 or not shutil.which("slurmctld", path=f"{os.environ['PATH']}:/usr/sbin"):
        _unavailable("a private Slurm needs root and the packages of `make install-system`")
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder:  # short, since it holds sockets
        cluster = SlurmCluster(Path(folder) / "cluster")
        try:
            cluster.script("start")
            yield cluster
        finally:
            cluster.script("stop")


@pytest.fixture
def slurm(slurm_cluster, monkeypatch, tmp_path):
    """The cluster, idle, and the one that Slurm's clients speak to."""
    for name in [name for name in os.environ if name.startswith(("SLURM_", "SBATCH_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SLURM_CONF", str(slurm_cluster.conf))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    yield slurm_cluster
    slurm_cluster.reset()


@pytest.fixture
def model(tmp_path) -> Path:
    from executor.testing.tiny_model import make_tiny_model

    return make_tiny_model(tmp_path / "tiny", initializer_range=0.1)


@pytest.fixture
def allocated(slurm, monkeypatch) -> str:
    """This process is in an allocation of two nodes, as under salloc. Another job has GPUs 0 to 3 there."""
    for _ in range(2):
        wanted = ["--nodelist=node[1-2]", "--gres=gpu:4", "--cpus-per-task=4", "--mem=8G", "--no-kill"]
        wanted += ["--hint=nomultithread"]  # Slurm then lists twice the CPUs that a step may ask for
        said = subprocess.run(
            ["salloc", "--no-shell", *wanted], capture_output=True, text=True, check=True
        ).stderr
    job_id = re.findall(r"Granted job allocation (\d+)", said)[0]
    monkeypatch.setenv("SLURM_JOB_ID", job_id)
    return job_id


@pytest.fixture
def small_disk(tmp_path):
    """It is mounted before the hosts start, so that they share it."""
    if reason := why_unavailable():
        _unavailable(reason)
    (disk := tmp_path / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", disk], check=True)
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.installs)
