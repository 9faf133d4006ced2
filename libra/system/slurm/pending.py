"""Reports why a Slurm job is pending, and detects jobs that can never start."""

import re
from collections.abc import Callable
from typing import Final

from libra.core.error_parts import Key
from libra.core.errors import Text
from libra.system.slurm.commands import ask, note, on_cluster
from libra.system.slurm.jobs import Job, job_on
from libra.system.slurm.waiting import NeverStarts

_REQUEST: Final = (Key("slurm.time"), " and ", Key("slurm.options"))
_PERMANENT_REASONS: Final[dict[str, tuple[str, Text]]] = {
    "PartitionTimeLimit": (
        "its time limit exceeds that of its partition",
        ("lower ", Key("slurm.time"), " or change ", Key("slurm.partition")),
    ),
    "PartitionConfig|MaxMemPerLimit": (
        "it exceeds the time limit or another limit of its partition",
        ("compare ", _REQUEST, " with `scontrol show partition`"),
    ),
    r"(QOS|Assoc)Max\w+Per(Job|Node)\w*|QOSMin\w+": (
        "it is outside the limits that its QOS or account sets for one job",
        ("compare ", _REQUEST, " with `sacctmgr show qos` and `sacctmgr show assoc`"),
    ),
    "(Account|QOS)NotAllowed|Job's.(account|QOS).not.*": (
        "its partition does not admit its account or QOS",
        ("change ", Key("slurm.account"), ", ", Key("slurm.qos"), " or ", Key("slurm.partition")),
    ),
    "BadConstraints": ("no nodes meet its constraints", ("change ", Key("slurm.options"))),
    "DependencyNeverSatisfied": ("its dependency can no longer be met", ("change ", Key("slurm.options"))),
}
"""The explanation and fix for each permanent pending reason (see JOB REASON CODES in `man squeue`).

PartitionNodeLimit is omitted, since it may also mean that nodes are down.
"""


class PendingReasons:
    """A reporter that logs each distinct reason why a Slurm job is pending, once.

    Args:
        say: Called with each message.
        cancels: Whether to cancel a job that can never start.
    """

    def __init__(self, say: Callable[[str], None] = note, *, cancels: bool = False) -> None:
        self._say, self._cancels = say, cancels
        self._seen: set[tuple[str, str]] = set()

    def of_job(self, job: Job | None) -> None:
        """Report why the job is pending, if it is. Raise `NeverStarts` if it can never start."""
        if job is not None and job.state == "PENDING":
            self.report(job.job_id, job.reason, job.cluster)

    def report(self, job_id: str, reason: str, cluster: str, what: str = "is pending") -> None:
        """Report why a job is pending, unless that reason was already reported.

        Raises:
            NeverStarts: If waiting cannot remove the reason, and the job has only one partition.
            UserError: If Slurm does not respond.
        """
        if reason in ("None", "") or (job_id, reason) in self._seen:
            return
        never = next(
            (each for pattern, each in _PERMANENT_REASONS.items() if re.fullmatch(pattern, reason)), None
        )
        if never and not _has_several_partitions(job_id, cluster):
            cause, fix = never
            scancel = ["scancel", *on_cluster(cluster), job_id]
            if self._cancels:
                ask(scancel)
            first = "it is cancelled, so " if self._cancels else f"run `{' '.join(scancel)}`, then "
            raise NeverStarts(f"job {job_id} can never start: {cause} ({reason})", fix=(first, fix))
        self._seen.add((job_id, reason))
        self._say(f"job {job_id} {what}: {reason}")


def _has_several_partitions(job_id: str, cluster: str) -> bool:
    """Return whether the job was submitted to multiple partitions.

    Slurm reports the pending reason for only one partition, and the job may start in another.
    """
    job = job_on(cluster, job_id)
    return job is not None and "," in job.partition
