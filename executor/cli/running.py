"""The `run` command, which trains one experiment with real rollout engines and a real trainer."""

import argparse
import asyncio
import os
import resource
import signal
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from executor.cli.checking import PACKAGES, notes_of, run_root
from executor.cli.error_file import report, say
from executor.cli.loading import load, show_config
from executor.cli.resuming import check_folder, open_folder
from executor.runtime.attempt import execute
from executor.runtime.batch_job import (
    log_of,
    refusals_kept,
    refuse_if_taken,
    requeue,
    requeues_without_progress,
    time_left_s,
)
from executor.runtime.lifecycle import Host, Outcome, RealBackend
from executor.runtime.supervisor import GOES_ON, Ending, MemoryFallback, Supervisor
from executor.startup.checks.algorithm import try_plugins
from executor.startup.checks.preflight import (
    check_disk,
    check_inputs,
    check_nodes,
    for_found_gpus,
    look_at_environment,
)
from executor.startup.launching import allocation_for, open_launcher
from executor.startup.plan import RunPlan, make_plan
from executor.startup.shared_files import with_shared_model
from executor.storage.run_folder import SOURCES, STATE_FILE, RunFolder
from executor.storage.run_state import Exit, RunState
from executor.system import liveness, progress
from executor.system.launchers.allocation import Allocation
from executor.tasks.datasets.loading import UNUSED_ROWS
from executor.tasks.workers.python_defaults import main_loop
from libra.core.errors import Option, UserError
from libra.core.findings import Finding, with_code
from libra.core.ids import EndReason
from libra.core.presenting import warning_lines
from libra.job.findings.statement import marks_of
from libra.record.host import HostClock, code_hash, git_state
from libra.record.manifest import RECORDED_PACKAGES, RunInfo, package_versions
from libra.record.summary.changes import describe_changes
from libra.record.summary.text import describe_data
from libra.system import compiled
from libra.system.slurm.jobs import Job, find_job

_SLURM_RETRY_TIMEOUT_S = 1800.0
_RETRY_INTERVAL_S = 5.0
_SUMMARY_METRICS = (
    "makespan_s",
    "num_train_steps",
    "train_tokens_per_s",
    "output_tokens_per_s",
    "staleness_mean",
)
_OPEN_FILES = 65_536
_SUBMIT = Option("`python -m executor submit`", "backend='slurm'")
_LOCAL = Option("--launcher local", "set={'executor.launcher': 'local'}")


def run(args: argparse.Namespace) -> int:
    """Start or resume a training run, and return the exit status."""
    with refusals_kept(args.out):
        return _run(args)


def _run(args: argparse.Namespace) -> int:
    began_at = time.time()
    signal.signal(signal.SIGUSR1, no_time)  # The supervisor installs its own handler later.
    resolved = load(args)
    if args.show_config:
        return show_config(resolved)
    root = run_root(args, resolved)
    with progress.stage("preflight", "finding the model, vLLM and the data set"):
        plan = make_plan(resolved, None if args.fresh else root)
    resolved, allocation = plan.resolved, allocation_for(plan)
    job = job_to_run_in(plan, allocation, root)
    if args.own_process:
        prepare_driver(root, job, plan.config.hang_timeout_s)
    # A requeued job repeats `--fresh`, but must resume.
    fresh = args.fresh and not (job and job.num_requeues)
    refuse_if_taken(root, job.job_id if job else "")
    check_folder(plan, root, fresh=fresh)
    with progress.stage("preflight", "checking the environment"):
        about_tasks = look_at_environment(plan.environment)
        on_plugins = try_plugins(plan)
    of_plugins = warning_lines(each.found for each in on_plugins if each.word == "warning")
    for line in (*of_plugins, *with_code(about_tasks, UNUSED_ROWS)):
        say(line)
    with progress.stage("preflight", "fetching the model and checking the prompts"):
        check_inputs(plan, own_process=args.own_process)
    is_the_job = job is not None and os.environ.get("SLURM_TASK_PID") == str(os.getpid())
    supervisor = Supervisor(
        root,
        say,
        began_at=(job.started_at if job and is_the_job else 0.0) or began_at,
        num_gpus=allocation.num_gpus
        if allocation
        else resolved.experiment.cluster.num_gpus * plan.layout.on_gpus,
        max_restarts=plan.config.max_trainer_restarts,
        time_left_s=time_left_s,
        margin_s=plan.slurm.checkpoint_margin_s,
    )
    ending = asyncio.run(
        _run_supervised(plan, allocation, root, supervisor, fresh=fresh), loop_factory=main_loop
    )
    _tell(ending, supervisor.state.first_error, root, getattr(args, "error_file", None))
    if ending.wants_allocation:
        go_on(job, plan.slurm.max_requeues, supervisor.state, root)
    return ending.status


def prepare_driver(root: Path, job: Job | None, hang_timeout_s: float) -> None:
    """Raise the open-file limit, and start a watchdog that kills this process if it hangs.

    Each in-flight generation request needs a socket, and shells often allow only 1,024 open files.
    """
    allowed, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(allowed, min(most, _OPEN_FILES)), most))
    liveness.watch_this_process(root / STATE_FILE, log_of(job, root) if job else "", hang_timeout_s)
    if job:  # Outside Slurm, the model download has no timeout.
        liveness.expect("the checks before the run", starting=True)


def job_to_run_in(plan: RunPlan, allocation: Allocation | None, root: Path) -> Job | None:
    """Return the Slurm job that this process runs in, or None without Slurm.

    Raises:
        UserError: If the launcher needs an allocation and there is none, or the job was requeued too often.
    """
    if plan.abilities.needs_allocation and allocation is None:
        raise UserError(
            "slurm runs inside a job",
            fix=("use ", _SUBMIT, ", salloc, or ", _LOCAL),
            key="executor.launcher",
        )
    job = allocation.job if allocation else None
    if job is None:
        return None
    count = requeues_without_progress(root, job.job_id, job.num_requeues)
    if count > plan.slurm.max_requeues:
        raise UserError(
            f"job {job.job_id} was requeued {count} times without a new checkpoint; submit it again",
            key="slurm.max_requeues",
        )
    return job


def no_time(*_: object) -> None:
    """Handle Slurm's time limit warning (SIGUSR1) during startup by raising UserError."""
    raise UserError(
        "the job's time limit is near before the run began; give it more time than sbatch's --signal"
    )


async def _run_supervised(
    plan: RunPlan, allocation: Allocation | None, root: Path, supervisor: Supervisor, *, fresh: bool
) -> Ending:
    resolved = plan.resolved
    async with open_launcher(plan, allocation, str(root.resolve()), supervisor.report) as launcher:
        with progress.stage("preflight", "checking disk and nodes"):
            verdicts = [check_disk(plan, root), *await check_nodes(plan, launcher, root)]
            plan = await for_found_gpus(plan, launcher)
        for line in (
            *(each for each in verdicts if allocation and each.word == "ok"),
            *notes_of(plan, verdicts),
        ):
            say(str(line))
        with closing(open_folder(resolved, root, say, fresh=fresh)) as folder:
            for line in warning_lines(folder.warnings):
                say(line)
            if len(launcher.nodes) > 1:
                with progress.stage("preflight", "sharing the model with the other nodes"):
                    plan = await asyncio.to_thread(with_shared_model, plan, root, say)
            state = RunState.read(root)
            job_id, log = (allocation.job.job_id, log_of(allocation.job, root)) if allocation else ("", "")
            state.begin(root, "starting", job_id, resolved.experiment.total_steps, log)
            facts = await asyncio.gather(*(node.look(()) for node in launcher.nodes))
            fallback = MemoryFallback(plan, folder, min(each["memory_gib"] for each in facts))

            def attempt(on_backend: Callable[[RealBackend], None]) -> Awaitable[Outcome]:
                return execute(
                    fallback.plan, folder, launcher, host_of(fallback.plan, folder), say, on_backend
                )

            return await supervisor.run(attempt, launcher, state, fallback.save_memory)


def go_on(job: Job | None, max_requeues: int, state: RunState, root: Path) -> None:
    """Requeue the Slurm job so that the run resumes in a new allocation.

    A job is not requeued if it is interactive, was cancelled, or has used up `max_requeues` without a new
    checkpoint.
    """
    num_requeues = job.num_requeues if job else 0
    try:
        job = _find_job_with_retries(job) if job and job.is_batch else None
    except UserError as error:
        say(f"not requeued: {error}; submit it again with --out {root} to resume")
        return
    if job is not None and job.num_requeues > num_requeues:
        return  # Slurm requeued the job while this node was unreachable, so a new driver owns the folder.
    if job is None or job.state != "RUNNING":
        say(GOES_ON)
        return
    count = requeues_without_progress(root, job.job_id, job.num_requeues + 1)
    if not max_requeues or count > max_requeues:
        say(
            f"not requeued: slurm.max_requeues is {max_requeues}; submit it again with --out {root} to resume"
        )
    else:
        counted = (
            f"{count} of {max_requeues} without a new checkpoint" if count else "it has a new checkpoint"
        )
        say(f"requeueing job {job.job_id} ({counted})")
        replace(state, phase="requeued", exit_status=None).write(root)
        try:
            requeue(job)
        except UserError as error:
            state.write(root)
            say(f"not requeued: {error}; submit it again with --out {root} to resume")


def host_of(plan: RunPlan, folder: RunFolder) -> Host:
    """Return callbacks that supply the machine, code version and config for the run's `manifest.json`."""
    clock = HostClock()
    commit, dirty = git_state(SOURCES)
    packages = package_versions((*RECORDED_PACKAGES, *PACKAGES))

    def info(reason: EndReason, notes: tuple[str, ...]) -> RunInfo:
        return RunInfo(
            world="executor",
            config=plan.resolved.tree(),
            seed=plan.resolved.experiment.seed,
            exit_reason=reason,
            commit=commit,
            dirty=dirty,
            policies=plan.resolved.policy_hashes(),
            packages=packages,
            code_hash=code_hash(SOURCES),
            compiled=compiled.in_use,
            notes=(*notes, *(Finding.warning("changed_at_resume", each) for each in folder.warnings)),
            job=marks_of(plan.resolved),
        )

    return Host(info, clock.info)


def _tell(ending: Ending, first_error: str, root: Path, error_file: Path | None = None) -> None:
    if (outcome := ending.outcome) is not None:
        for name in _SUMMARY_METRICS:
            if name in outcome.figures:
                print(f"{name:32s} {outcome.figures[name]:16,.4g}", flush=True)
        if changes := describe_changes(outcome.figures):
            say(changes)
        if data := describe_data([outcome.figures]):
            say(f"in this attempt, {data}")
        say(f"{outcome.reason}; record in {outcome.attempt}, steps in {root / 'steps.jsonl'}")
    if first_error not in ending.why:
        say(f"first error: {first_error}")
    if ending.status in (Exit.FAILED, Exit.REFUSED):
        report(ending.error or UserError(ending.why), error_file)
    elif ending.why:
        say(ending.why)


def _find_job_with_retries(job: Job) -> Job | None:
    """Fetch the Slurm job's current state, retrying while Slurm is unreachable.

    This node's network may be down for a while. Giving up at once would end the job without requeueing it.

    Raises:
        UserError: If Slurm is still unreachable after `_SLURM_RETRY_TIMEOUT_S`.
    """
    deadline = 0.0
    while True:
        liveness.still_working()
        try:
            return find_job(job.job_id)
        except UserError as error:
            if not deadline:
                deadline = time.monotonic() + _SLURM_RETRY_TIMEOUT_S
                say(
                    f"{job.batch_host} cannot reach Slurm, and tries for {_SLURM_RETRY_TIMEOUT_S:g} s to requeue"
                )
            if time.monotonic() > deadline:
                raise UserError((f"{job.batch_host} cannot reach Slurm: ", error)) from None
        time.sleep(_RETRY_INTERVAL_S)
