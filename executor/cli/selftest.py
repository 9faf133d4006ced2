"""The `selftest` command, which runs the self-test locally or in a Slurm job and prints the results."""

import argparse
import math
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from executor.cli.checking import run_in_job
from executor.cli.error_file import say
from executor.runtime.batch_job import job_log, short_script, time_left_s
from executor.runtime.dead_job import not_started
from executor.selftest import report
from executor.selftest.checks import CHECKS, run_checks, set_variables
from executor.selftest.report import ARCHIVE, COSTS, JOB_BEGINS, WHAT_REMAINS, Row
from executor.selftest.runs import write_tiny_model
from executor.selftest.site import EXPERIMENT, MODEL, Site, read_site
from executor.startup.checks.submitting import check_reach, cluster_hosts
from executor.storage.run_state import Exit
from executor.system.launchers.allocation import current_allocation
from executor.system.launchers.containers import uses_container
from libra.config.launchers import abilities_of
from libra.core.errors import ANOTHER_OUT, UserError, file_system_error
from libra.system.slurm import commands, script
from libra.usercode.shadowing import module_command

_JOB_S: Final = 3600
_QUEUE_S: Final = 24 * 3600.0


def selftest(args: argparse.Namespace) -> int:
    """Run the self-test and return its exit status: 0 on success, 1 if a check failed, or 130 if interrupted.

    Raises:
        UserError: If the options or config are invalid, before any check has run.
    """
    names = _chosen(args.only)
    if args.in_job:
        say(JOB_BEGINS)
        return _run_here(Site.stored_in(args.out), names)
    if args.submit and not abilities_of(args.launcher or "slurm").needs_allocation:
        raise UserError("--submit: queues a Slurm job; leave out --launcher")
    folder = (args.out or Path("runs", time.strftime("selftest-%Y%m%d-%H%M%S"))).resolve()
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UserError("is not an empty folder", place=folder, fix=ANOTHER_OUT)
    launcher = "slurm" if args.submit else args.launcher
    site = read_site(args.job, args.sets, launcher, folder, with_layout="own_layout" in names)
    if site.left_out:
        say(
            f"note: the tiny models run without {', '.join(site.left_out)}, which may belong to your model; "
            "to try such arguments, give executor.engines.extra_args with --set"
        )
    if args.submit:
        return _run_in_job(site, names)
    plan = site.plan()
    if plan.on_slurm and current_allocation(plan.slurm.addresses) is None:
        raise UserError(
            "slurm runs inside a job", key="executor.launcher", fix="add --submit, or --launcher local"
        )
    if not plan.on_slurm and site.document.section(("slurm",)).tree.keys() - {"max_requeues"}:
        say("note: this tests this machine alone, without the slurm block; --submit tests the job's nodes")
    _prepare(site)
    return _run_here(site, names)


def _chosen(only: Sequence[str]) -> list[str]:
    wanted = [name.strip() for each in only for name in each.split(",")]
    for name in wanted:
        if name not in CHECKS:
            raise UserError("is no check", place=f"--only {name}", fix=f"choose from {', '.join(CHECKS)}")
    return [name for name in CHECKS if name in wanted or not wanted]


def _prepare(site: Site) -> None:
    site.folder.mkdir(parents=True, exist_ok=True)
    site.store()
    write_tiny_model(site.folder / MODEL)
    say(f"testing with a tiny model in {site.folder}")


def _run_here(site: Site, names: Sequence[str]) -> int:
    plan, rows = site.plan(), list[Row]()
    set_variables(site.folder, has_container=uses_container(plan.slurm))
    # Treat SIGTERM as an interrupt, so that a cancelled job also writes its archive.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    job_id = os.environ.get("SLURM_JOB_ID") if plan.on_slurm else None
    ends_s = time.monotonic() + (time_left_s() if job_id else math.inf)
    try:
        for row in run_checks(site, names, lambda: ends_s - time.monotonic()):
            rows.append(row)
            report.store_rows(site.folder, rows)
            _print_row(row)
    except KeyboardInterrupt:
        rows = _with_unfinished_checks(rows, names, "the self-test was interrupted")
        _conclude(site, rows, rows)
        return Exit.STOPPED
    return _conclude(site, rows, rows)


def _run_in_job(site: Site, names: Sequence[str]) -> int:
    plan, folder = site.plan(), site.folder
    if not commands.is_here():
        raise UserError("--submit: there is no sbatch here; run this on a login node, or leave it out")
    for warning in check_reach([plan], folder / EXPERIMENT, folder, cluster_hosts(plan.slurm.options)):
        say(f"warning: {warning.found}")
    argv = module_command(sys.executable, "executor")
    argv += ["selftest", "--in-job", "--out", str(folder), "--only", ",".join(names)]
    limit_s = plan.slurm.time_s or _JOB_S
    text = short_script(site.largest_plan(), "selftest", folder, argv, limit_s)
    script.check(plan.slurm, text)
    _prepare(site)
    printed: list[Row] = []

    def tell_new_rows() -> None:
        for row in report.stored_rows(folder)[len(printed) :]:
            printed.append(row)
            _print_row(row)

    try:
        job_id, job = run_in_job(text, folder, timeout_s=_QUEUE_S + limit_s, meanwhile=tell_new_rows)
    except KeyboardInterrupt:
        say(f"interrupted; the job is cancelled, and what it has found stays in {folder}")
        return Exit.STOPPED
    rows = packed = report.stored_rows(folder)
    if len(rows) < len(names):
        ended = f"job {job_id} ended as {job.state if job else 'unknown'}; see {job_log(folder, job_id)}"
        cause = ended if rows else str(UserError(not_started(job_id, job, job_log(folder, job_id), folder)))
        # `cause` may quote the prologue's output, which is private, so it is kept out of the archive.
        rows, packed = (
            _with_unfinished_checks(rows, names, cause),
            _with_unfinished_checks(rows, names, ended),
        )
    # Prefer the job's own archive, since only the job knows which secrets its prologue exports.
    return _conclude(site, rows, None if (folder / ARCHIVE).exists() else packed)


def _print_row(row: Row) -> None:
    say(f"{row.check}: {row.word}")


def _with_unfinished_checks(rows: Sequence[Row], names: Sequence[str], cause: str) -> list[Row]:
    """Complete the result rows, marking the interrupted check as failed and later checks as skipped."""
    rest = names[len(rows) :]
    failed = [Row(name, "failed", cause) for name in rest[:1]]
    return [*rows, *failed, *(Row(name, "skipped", "it was not reached") for name in rest[1:])]


def _conclude(site: Site, rows: Sequence[Row], packed: Sequence[Row] | None) -> int:
    """Print the self-test's results, write the archive for bug reports, and return the exit status.

    `packed` contains the results to archive, or is None if the Slurm job already wrote the archive.
    """
    folder = site.folder
    print(f"\n{report.table(rows)}", flush=True)
    try:
        if packed is not None:
            report.write_archive(folder, packed, site)
    except OSError as error:
        say(f"error: the archive cannot be written: {file_system_error(error)}")
        return Exit.FAILED
    if (folder / COSTS).exists():
        print(f"To simulate with the measured links, use {folder / COSTS} as a base_config")
    print(f"To report a result, send {folder / ARCHIVE}\n{WHAT_REMAINS}", flush=True)
    return Exit.FAILED if any(row.word == "failed" for row in rows) else Exit.DONE
