"""Reads a Slurm job's status, explains why it is pending, and waits for its end.

Slurm's JSON output changes between versions, and sacct may be unavailable.
"""

import math
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from numbers import Real
from typing import Final

from libra.core.errors import Key, Text, UserError
from libra.system.slurm import commands
from libra.system.slurm.commands import ask, note, on_cluster

_SHARE = re.compile(r"^\s*Nodes=(\S+) CPU_IDs=\S+ Mem=\d+ GRES(?:_IDX)?=(.*)$", re.MULTILINE)
_GPU_INDICES = re.compile(r"gpu[^(,]*\(IDX:([\d,-]+)\)")

ENDED_STATES: Final = frozenset(
    "BOOT_FAIL CANCELLED COMPLETED DEADLINE FAILED NODE_FAIL OUT_OF_MEMORY PREEMPTED TIMEOUT".split()  # noqa: SIM905
)
"""The terminal job states (see JOB STATE CODES in `man squeue`)."""
_POLL_S: Final = (0.5, 15.0)
"""The initial and maximum poll intervals. Short jobs return promptly, and long ones spare the shared controller."""
_OUTAGE_S: Final = 600.0
"""The longest tolerated outage of the Slurm controller, such as a restart."""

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


class NeverStarts(UserError):
    """Raised if a Slurm job is pending for a permanent reason, so that it can never start."""


def require_slurm() -> None:
    """Raise UserError unless jobs can be submitted from this machine."""
    if not commands.is_here():
        raise UserError(
            "backend='slurm': there is no sbatch here; start on a login node, or leave backend= out"
        )


def poll[AnswerT](
    ask: Callable[[], AnswerT], goes_on: str, timeout_s: float | None = None
) -> Iterator[AnswerT]:
    """Call `ask` repeatedly at growing intervals and yield its results.

    The iterator never ends by itself.

    Args:
        ask: A Slurm query. A `UserError` from it counts as an outage, but `NeverStarts` propagates.
        goes_on: A note about the job, appended to timeout and outage errors.

    Raises:
        TimeoutError: After `timeout_s`.
        UserError: If an outage lasts too long.
    """
    answered_s = time.monotonic()
    deadline_s = math.inf if timeout_s is None else answered_s + timeout_s
    pause_s, longest_s = _POLL_S
    while True:
        try:
            yield ask()
            answered_s = time.monotonic()
        except NeverStarts:
            raise
        except UserError as error:
            if time.monotonic() - answered_s > _OUTAGE_S:
                raise UserError((error, f"; {goes_on}")) from None
        if (left_s := deadline_s - time.monotonic()) <= 0:
            raise TimeoutError(f"not ended after {timeout_s:g} s: {goes_on}")
        time.sleep(min(pause_s, left_s))
        pause_s = min(1.1 * pause_s, longest_s)


def wait_while(is_active: Callable[[], bool], timeout_s: float | None, name: str, reopen: str) -> None:
    """Poll until a Slurm job has ended. An exception stops the wait, but never the job.

    Args:
        reopen: The Python call that returns the job's handle, shown in error messages.

    Raises:
        TimeoutError: After `timeout_s`.
        UserError: If Slurm stays unreachable, or the job can never start (`NeverStarts`).
    """
    if timeout_s is not None and not (isinstance(timeout_s, Real) and timeout_s >= 0):
        shown = " ".join(repr(timeout_s).split())
        raise UserError(
            "give a number of seconds, or None to wait without limit", place=f"timeout_s={shown:.80}"
        )
    job_note = f"{name} continues; {reopen} returns it, to wait() or cancel()"
    try:
        for active in poll(is_active, job_note, timeout_s):
            if not active:
                return
    except KeyboardInterrupt as interrupt:
        interrupt.add_note(job_note)
        raise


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
