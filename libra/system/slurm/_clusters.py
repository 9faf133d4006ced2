"""Which cluster has a job. `--clusters` sends it elsewhere, and Slurm's clients find it only when they are told."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from libra.system import atomic
from libra.system.slurm._options import option_values

CLUSTER_FILE: Final = "job.cluster"
"""Beside the script of a job that was sent to a named cluster. It holds sbatch's answer, `ID;CLUSTER`."""


def clusters_asked(options: Sequence[str]) -> str:
    """Return the clusters that sbatch will choose from, separated by commas, or "" for this one."""
    from_shell = os.environ.get("SBATCH_CLUSTERS", "")  # noqa: TID251
    return [from_shell, *option_values(options, "--clusters", "--cluster")][-1]


def store_cluster(folder: Path, job_id: str, cluster: str) -> None:
    """Store where the script in `folder` was last sent."""
    if cluster:
        atomic.write_file(folder / CLUSTER_FILE, f"{job_id};{cluster}\n")
    else:
        (folder / CLUSTER_FILE).unlink(missing_ok=True)


def stored_cluster(folder: Path, job_id: str | None = None) -> str:
    """Return where the script in `folder` was last sent, or "" if that is this cluster or was not this job."""
    try:
        stored_id, _, cluster = (folder / CLUSTER_FILE).read_text(encoding="utf-8").strip().partition(";")
    except OSError:
        return ""
    return cluster if job_id in (None, stored_id) else ""
