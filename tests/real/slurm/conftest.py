"""One real Slurm for all tests of this folder, installed where it is absent."""

import os
import shutil
import tempfile
from pathlib import Path

import pytest

from tests.support.slurm import SlurmCluster


@pytest.fixture(scope="session")
def slurm_cluster():
    if os.geteuid() != 0 or not (shutil.which("slurmctld") or shutil.which("apt-get")):
        pytest.skip("a private Slurm needs root, and Debian's packages slurm-wlm and munge")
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
