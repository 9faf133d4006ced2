"""Reads the status of a Slurm job from the text output of `scontrol show job`.

Slurm's JSON output changes between versions, and sacct may be unavailable.
"""

import re
from dataclasses import dataclass, replace

from libra.core.errors import UserError
from libra.system.slurm.commands import ask, on_cluster
from libra.system.slurm.waiting import ENDED_STATES

_SHARE = re.compile(r"^\s*Nodes=(\S+) CPU_IDs=\S+ Mem=\d+ GRES(?:_IDX)?=(.*)$", re.MULTILINE)
_GPU_INDICES = re.compile(r"gpu[^(,]*\(IDX:([\d,-]+)\)")


@dataclass(frozen=True, slots=True)
class NodeShare:
    """The number of GPUs that a job has on each of `nodes`, a Slurm host list such as `gpu[01-04]`."""

    nodes: str
    num_gpus: int


@dataclass(frozen=True, slots=True)
class Job:
    """The status of a Slurm job, with `state` and `reason` as Slurm reports them.

    Attributes:
        is_batch: Whether the job came from sbatch rather than salloc.
        started_at: A Unix time, or 0 if unknown.
        ends_at: A Unix time, or 0 if unknown.
        log: The job's output file.
        cluster: Empty for the local cluster.
    """

    job_id: str
    state: str
    reason: str
    num_requeues: int
    is_batch: bool
    batch_host: str
    started_at: float
    ends_at: float
    log: str
    shares: tuple[NodeShare, ...]
    partition: str = ""
    cluster: str = ""

    @property
    def has_ended(self) -> bool:
        """Whether the job is in a terminal state."""
        return self.state in ENDED_STATES


def find_job(job_id: str) -> Job | None:
    """Look up a job on the local cluster, or return None if Slurm does not know it (any more).

    Raises:
        UserError: If Slurm does not respond.
    """
    return job_on("", job_id)


def job_on(cluster: str, job_id: str) -> Job | None:
    """Look up a job on the given cluster, or return None if Slurm does not know it (any more).

    Raises:
        UserError: If Slurm does not respond.
    """
    try:
        text = ask(["scontrol", *on_cluster(cluster), "--details", "show", "job", job_id])
        return replace(parse_job(text), cluster=cluster)
    except UserError as error:
        if "Invalid job id" in str(error):
            return None
        raise


def parse_job(text: str) -> Job:
    """Parse the output of `scontrol --details show job`. For a job array, use the first element."""
    try:
        return _parse_job(text.partition("\n\n")[0])
    except ValueError as error:
        raise UserError(
            f"scontrol: its description of a job cannot be read ({str(error)[:200]}); check Slurm's version"
        ) from error


def _parse_job(text: str) -> Job:
    def field(name: str, value: str = r"\S*") -> str:
        found = re.search(rf"(?:^|\s){name}=({value})", text)
        return found[1] if found else ""

    return Job(
        job_id=field("JobId"),
        state=field("JobState"),
        reason=field("Reason"),
        num_requeues=int(field("Restarts") or 0),
        is_batch=field("BatchFlag") != "0",
        batch_host=field("BatchHost"),
        started_at=float(field("StartTime", r"\d+(?=\s)") or 0),
        ends_at=float(field("EndTime", r"\d+(?=\s)") or 0),
        log=field("StdOut", ".*"),
        shares=tuple(
            NodeShare(nodes, sum(map(_count_indices, _GPU_INDICES.findall(gres))))
            for nodes, gres in _SHARE.findall(text)
        ),
        partition=field("Partition"),
    )


def _count_indices(indices: str) -> int:
    """Count the indices in a range list. For example, `0-3,8` has five."""
    ranges = [part.split("-") for part in indices.split(",")]
    return sum(int(ends[-1]) - int(ends[0]) + 1 for ends in ranges)
