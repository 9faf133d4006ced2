"""Records which Slurm cluster a job was sent to, since later commands need it as `--clusters`."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from libra.system import atomic
from libra.system.slurm.options import option_values

CLUSTER_FILE: Final = "job.cluster"
"""The file next to a batch script that stores sbatch's output, `ID;CLUSTER`, if the job went to a named cluster."""


def clusters_asked(options: Sequence[str]) -> str:
    """Return the comma-separated clusters that sbatch will choose from, or "" for the local cluster."""
    from_shell = os.environ.get("SBATCH_CLUSTERS", "")  # noqa: TID251
    return [from_shell, *option_values(options, "--clusters", "--cluster")][-1]


def store_cluster(folder: Path, job_id: str, cluster: str) -> None:
    """Record the cluster to which the batch script in `folder` was last submitted."""
    if cluster:
        atomic.write_file(folder / CLUSTER_FILE, f"{job_id};{cluster}\n")
    else:
        (folder / CLUSTER_FILE).unlink(missing_ok=True)


def stored_cluster(folder: Path, job_id: str | None = None) -> str:
    """Return the cluster to which the batch script in `folder` was last submitted.

    The result is "" for the local cluster, or if `job_id` does not match that submission.
    """
    try:
        stored_id, _, cluster = (folder / CLUSTER_FILE).read_text(encoding="utf-8").strip().partition(";")
    except OSError:
        return ""
    return cluster if job_id in (None, stored_id) else ""
