"""Finding and stopping a run from another process, for the CLI and the Python API."""

import sys
import time
from pathlib import Path

from executor.runtime.batch_job import job_of, phase_of
from executor.storage.roots import fleet_root
from executor.storage.run_folder import RUN_FILE
from executor.storage.run_state import RunState, folder_of_job, request_stop
from libra.core.errors import UserError
from libra.system.slurm import commands
from libra.system.slurm.jobs import Job, find_job

_WITHOUT_DRIVER = ("queued", "starting", "suspended", "dead")


def find_run(run: str) -> tuple[Path | None, Job | None]:
    """Return a run's folder and latest Slurm job, given its folder or a job id.

    The folder is None for a job with no known run, such as one submitted directly with sbatch that has not started.
    """
    root = fleet_root(Path(run)) or Path(run)
    if not (root / RUN_FILE).is_file():
        if not run.isdecimal():
            raise UserError(
                f"{root}: holds no real run; name the folder that `run` or `submit` made, or a job's id"
            )
        try:
            root = folder_of_job(run)
        except UserError:
            if commands.is_here() and (job := find_job(run)) is not None:
                return None, job
            raise
        if (newest := RunState.read(root).job_id) != run:
            now = f"as job {newest}" if newest else "without Slurm"
            print(f"note: job {run} was an earlier job of {root}, which continued {now}", file=sys.stderr)
    return root, job_of(RunState.read(root), root)


def stop_run(root: Path, job: Job | None, *, now: bool) -> str:
    """Ask the run's driver process to stop, or cancel its Slurm job if no driver is running.

    Returns:
        A message that says what was done.

    Raises:
        UserError: If the request or the cancellation fails.
    """
    state = RunState.read(root)
    phase = phase_of(state, job, time.time())
    if state.has_driver and phase not in ("queued", "dead"):
        request_stop(root, save=not now)
        return f"{root}: asked to stop {'now' if now else 'after the current train step, with a checkpoint'}"
    if job is not None and job.is_batch and not job.has_ended and phase in _WITHOUT_DRIVER:
        commands.ask(["scancel", *commands.on_cluster(job.cluster), job.job_id])
        state.phase = "stopped"
        state.write(root)
        return f"{root}: job {job.job_id} is cancelled"
    return f"{root}: is {phase}; there is nothing to stop"
