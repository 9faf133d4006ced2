"""Diagnosis of a run whose driver died without recording a reason."""

import contextlib
import shutil
from pathlib import Path
from typing import Final

from executor.storage.run_state import RunState
from executor.system.launchers.local import last_lines
from libra.core.errors import OUT, Text
from libra.system.slurm.jobs import Job

_MIN_FREE_BYTES: Final = 2**20
_SLURM_END_REASONS: Final = {
    "CANCELLED": "was cancelled",
    "NODE_FAIL": "lost a node",
    "OUT_OF_MEMORY": "ran out of host memory",
    "PREEMPTED": "was preempted",
    "TIMEOUT": "reached its time limit",
}


def cause_of_death(state: RunState, job: Job | None, root: Path) -> Text:
    """Return the likely cause of the driver's death, as `UserError` message parts."""
    with contextlib.suppress(OSError):
        if shutil.disk_usage(root).free < _MIN_FREE_BYTES:
            return f"{root}: its file system is full; free space, then the same command resumes"
    if not state.has_driver:
        return not_started(state.job_id, job, Path(job.log if job else state.log), root)
    if job and job.state in _SLURM_END_REASONS:
        return f"job {job.job_id} {_SLURM_END_REASONS[job.state]} before the driver on {state.host} could end the run"
    return f"the driver on {state.host} was killed, or that host is lost; the same command resumes"


def not_started(job_id: str, job: Job | None, log: Path, root: Path, *, names_log: bool = True) -> Text:
    """Return why a Slurm job ended before the run began, as `UserError` message parts."""
    where = f" on {job.batch_host}" if job and job.batch_host else ""
    if job and job.state in _SLURM_END_REASONS:
        return f"job {job_id} {_SLURM_END_REASONS[job.state]} before the run began{where}"
    if not log.exists():
        return (
            f"job {job_id} ended{where} without writing its log, so that node probably cannot see {root}; ",
            ("give an ", OUT, " that all nodes share"),
        )
    last_log_line = next(filter(str.strip, reversed(last_lines(log))), "it said nothing")
    return f"job {job_id} ended{where} before the run began: {last_log_line}" + f" (log: {log})" * names_log
