"""A real Slurm of several nodes on this machine, private to one test session (`tests/real/slurm/start-slurm.sh`)."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from executor.system.launchers.network import can_bind
from libra.system.slurm.commands import ask

ROOT = Path(__file__).resolve().parents[2]
NODES = ("node1", "node2", "node3", "node4")


def until[T](found: Callable[[], T], limit_s: float = 300.0, why: Callable[[], str] = str) -> T:
    """The first true result of `found`."""
    deadline = time.monotonic() + limit_s
    while not (result := found()):
        assert time.monotonic() < deadline, f"not within {limit_s:g} s: {why()}"
        time.sleep(0.5)  # Most conditions start a client of Slurm.
    return result


class SlurmCluster:
    """Four nodes of 16 CPUs and 8 GPUs, by name only; the partition is `debug`. Clients need SLURM_CONF=`conf`."""

    def __init__(self, folder: Path) -> None:
        self.conf = folder / "etc" / "slurm.conf"
        self._folder = folder
        self._failed: list[str] = []
        worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
        self._port = next(
            first
            for first in range(16817 + 100 * worker, 18000, 10)
            if all(can_bind("127.0.0.1", first + i) for i in range(1 + len(NODES)))
        )

    def script(self, *words: str) -> None:
        """A verb of start-slurm.sh. Its daemons keep their output open, so that goes to a file."""
        env = {**os.environ, "LIBRA_SLURM_DIR": str(self._folder), "LIBRA_SLURM_PORT": str(self._port)}
        log = self._folder.with_suffix(".log")
        with log.open("w") as out:
            argv = ["bash", str(ROOT / "tests/real/slurm/start-slurm.sh"), *words]
            done = subprocess.run(
                argv, env=env, stdout=out, stderr=out, stdin=subprocess.DEVNULL, check=False
            )
        assert done.returncode == 0, log.read_text()

    def executor(self, *words: object, **env: str) -> subprocess.CompletedProcess[str]:
        """`python -m executor`, to its end."""
        argv = [sys.executable, "-m", "executor", *map(str, words)]
        return subprocess.run(
            argv, cwd=ROOT, env=os.environ | env, capture_output=True, text=True, check=False
        )

    def processes_of(self, job_id: str) -> list[psutil.Process]:
        """All of the job's that live, on any node."""
        ours = {"SLURM_JOB_ID": job_id, "SLURM_CONF": str(self.conf)}
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if ours.items() <= process.environ().items():
                    found.append(process)
        return found

    def fail_node(self, name: str) -> None:
        """A power cut, of which Slurm hears at once."""
        self._failed.append(name)
        self.script("fail-node", name)

    def mend_nodes(self) -> None:
        """Those that have failed come back."""
        while self._failed:
            self.script("start-node", self._failed.pop())

    def steps(self, job_id: str) -> dict[str, str]:
        """Node of each step of the job that lives, by the step's name; the batch script is none."""
        rows = [row.split("|") for row in ask(["squeue", "-s", "-h", "-o", "%i|%j|%N"]).splitlines()]
        return {name: node for step, name, node in rows if step.startswith(f"{job_id}.") and name != "batch"}

    def reset(self) -> None:
        """No jobs, and all nodes idle."""
        ask(["scancel", "--quiet", "--partition=debug"])
        self.mend_nodes()
        until(
            lambda: ask(["sinfo", "-h", "-N", "-o", "%T"]).split() == ["idle"] * len(NODES),
            why=lambda: ask(["sinfo", "-N", "-l"]),
        )
