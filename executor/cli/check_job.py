"""The `check --submit` command, which runs the node checks in a short Slurm job and prints its report."""

import argparse
import contextlib
import tempfile
from collections.abc import Callable
from pathlib import Path

from executor.cli.error_file import handed_over
from executor.runtime.batch_job import ERROR_FILE, check_script, job_log
from executor.runtime.dead_job import not_started
from executor.startup.checks.preflight import existing_parent
from executor.startup.checks.submitting import check_reach, cluster_hosts, has_other_hosts
from executor.startup.hub_copy import with_shared_model
from executor.startup.plan import RunPlan
from libra.core.error_parts import Place
from libra.core.errors import UserError, changed
from libra.system import atomic
from libra.system.slurm import commands, script
from libra.system.slurm.clusters import stored_cluster
from libra.system.slurm.jobs import Job, job_on
from libra.system.slurm.pending import PendingReasons
from libra.system.slurm.waiting import poll


def check_in_job(plan: RunPlan, args: argparse.Namespace, root: Path, say: Callable[[str], None]) -> int:
    """Run the preflight checks in a Slurm job and print its report. Return 0, or raise UserError.

    The job uses a temporary folder beside `root`.
    """
    hosts = cluster_hosts(plan.slurm.options)
    check_reach([plan], args.experiment, root, hosts)
    with tempfile.TemporaryDirectory(
        prefix=".libra-check-", dir=existing_parent(root.resolve().parent)
    ) as name:
        folder = Path(name)
        text = check_script(plan, args.experiment, folder, args.sets, getattr(args, "cell", None))
        script.check(plan.slurm, text)
        if has_other_hosts(hosts):
            with_shared_model(plan, folder, say)
        job_id, job = run_in_job(text, folder, say)
        log = job_log(folder, job_id)
        lines = log.read_text(errors="replace").splitlines() if log.exists() else []
        if error := handed_over(folder / ERROR_FILE):
            raise changed(error, lambda part: Place(str(root)) if part == Place(str(folder)) else part)
        if job is None or job.state != "COMPLETED":
            raise UserError(not_started(job_id, job, log, root, names_log=False))
        print(*lines, sep="\n")
    return 0


def run_in_job(
    text: str,
    folder: Path,
    say: Callable[[str], None],
    timeout_s: float | None = None,
    meanwhile: Callable[[], None] = lambda: None,
) -> tuple[str, Job | None]:
    """Submit the batch script `text`, wait for it to end, and return the job's id and final state.

    The job is cancelled if the wait is interrupted or fails.

    Raises:
        UserError: If a Slurm command fails, or the wait exceeds `timeout_s`.
    """
    job_log(folder).parent.mkdir()
    atomic.write_file(folder / "job.sbatch", text)
    job_id = script.submit(folder / "job.sbatch")
    say(f"job {job_id} checks the nodes; waiting for it, and Ctrl-C cancels it")
    cluster = stored_cluster(folder)
    pending, scancel = PendingReasons(say, cancels=True), ["scancel", *commands.on_cluster(cluster), job_id]

    def look() -> Job | None:
        pending.of_job(job := job_on(cluster, job_id))
        meanwhile()
        return job

    answers = poll(look, f"if job {job_id} is still queued, {' '.join(scancel)} ends it", timeout_s)
    try:
        return job_id, next(job for job in answers if job is None or job.has_ended)
    except (KeyboardInterrupt, UserError, TimeoutError) as error:
        with contextlib.suppress(UserError):
            commands.ask(scancel)
        if isinstance(error, TimeoutError):
            raise UserError(
                f"job {job_id} waited too long, and is cancelled; try another partition"
            ) from None
        raise
