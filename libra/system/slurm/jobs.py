"""What Slurm knows of a job, from `scontrol show job`: its JSON changes between versions, and sacct may be absent."""

import re
from dataclasses import dataclass, replace

from libra.core.errors import UserError
from libra.system.slurm._waiting import ENDED_STATES
from libra.system.slurm.commands import ask, on_cluster

_SHARE = re.compile(r"^\s*Nodes=(\S+) CPU_IDs=\S+ Mem=\d+ GRES(?:_IDX)?=(.*)$", re.MULTILINE)
_GPU_INDICES = re.compile(r"gpu[^(,]*\(IDX:([\d,-]+)\)")


@dataclass(frozen=True, slots=True)
class NodeShare:
    """What a job has of each of some nodes. nodes: as Slurm abbreviates them, `gpu[01-04]`."""

    nodes: str
    num_gpus: int


@dataclass(frozen=True, slots=True)
class Job:
    """state, reason: Slurm's words. started_at, ends_at: seconds since the epoch, 0 where unknown. is_batch: made
    by sbatch, not by salloc. log: file of its output. cluster: empty for this one."""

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
        """Whether it is neither queued nor running."""
        return self.state in ENDED_STATES


def find_job(job_id: str) -> Job | None:
    """None where Slurm has never known it, or has forgotten it. Raises UserError where Slurm does not answer."""
    return job_on("", job_id)


def job_on(cluster: str, job_id: str) -> Job | None:
    """Find a job as `find_job` does, on the named cluster."""
    try:
        text = ask(["scontrol", *on_cluster(cluster), "--details", "show", "job", job_id])
        return replace(parse_job(text), cluster=cluster)
    except UserError as error:
        if "Invalid job id" in str(error):
            return None
        raise


def parse_job(text: str) -> Job:
    """Of what `scontrol --details show job` prints; the first, where that is several elements of an array."""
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
            NodeShare(nodes, sum(map(_count, _GPU_INDICES.findall(gres))))
            for nodes, gres in _SHARE.findall(text)
        ),
        partition=field("Partition"),
    )


def _count(indices: str) -> int:
    """`0-3,8` are five."""
    ranges = [part.split("-") for part in indices.split(",")]
    return sum(int(ends[-1]) - int(ends[0]) + 1 for ends in ranges)
