"""The `submit`, `status` and `stop` commands, which manage a training run from a login node."""

import argparse
import dataclasses
import json
import time
from contextlib import closing
from pathlib import Path

from executor.cli.checking import dry_run_lines, notes_of, run_root, versions, why_script_only
from executor.cli.control import find_run, stop_run
from executor.cli.error_file import say
from executor.cli.loading import load, show_config
from executor.cli.resuming import check_folder, open_folder
from executor.fleet.folder import fleet_status
from executor.monitoring.models import FINAL
from executor.runtime.batch_job import ACTIVE_PHASES, job_log, job_script, phase_of, refuse_if_taken
from executor.runtime.dead_job import cause_of_death
from executor.startup.checks.algorithm import try_plugins
from executor.startup.checks.memory import host_fit, trainer_fit
from executor.startup.checks.preflight import check_disk, check_inputs
from executor.startup.checks.submitting import (
    ask_vllm,
    check_environment_ahead,
    check_reach,
    cluster_hosts,
    has_other_hosts,
)
from executor.startup.plan import make_plan
from executor.startup.shared_files import with_shared_model
from executor.startup.submission_copies import freeze
from executor.storage.checkpoints import version_reached
from executor.storage.plan_file import PlanFile
from executor.storage.run_folder import CHECKPOINTS, RunFolder
from executor.storage.run_state import RunState
from libra.core.errors import UserError
from libra.job.policies.sections import check_role
from libra.record.learning import STEPS_FILE, describe_step, read_curve
from libra.system import atomic
from libra.system.slurm import script

_POLL_S = 1.0
_ENTRIES_SHOWN = 5
_ALIVE = frozenset(ACTIVE_PHASES) - {"queued"}
"""The phases in which a driver may exist. A queued job has none, whatever its last one stored."""


def submit(args: argparse.Namespace) -> int:
    """Run the preflight checks that need no compute nodes, then submit the run to Slurm."""
    resolved = load(args)
    if args.show_config:
        return show_config(resolved)
    root = run_root(args, resolved)
    lacking = why_script_only(resolved) if args.dry_run else ""
    plan = make_plan(resolved, None if args.fresh else root, on_paper=bool(lacking))
    resolved, fits = plan.resolved, [trainer_fit(plan), host_fit(plan)]
    for chosen in resolved.policies.values():
        check_role(chosen.entry)
    text = job_script(
        plan, args.experiment, root, args.sets, cell=getattr(args, "cell", None), frozen=not args.dry_run
    )
    if args.dry_run:
        print(text, end="", flush=True)
        for note in (*notes_of(plan, fits if lacking else [*fits, versions(plan)]), *dry_run_lines(lacking)):
            say(note)
        return 0
    script.check(plan.slurm, text)
    hosts = cluster_hosts(plan.slurm.options)
    fits += [*check_reach([plan], args.experiment, root, hosts), versions(plan)]
    refuse_if_taken(root)
    check_folder(plan, root, fresh=args.fresh)
    fits += try_plugins(plan)
    check_inputs(plan, own_process=args.own_process, is_on_its_host=False)
    fits += ask_vllm(plan)
    for line in check_environment_ahead(plan, hosts):
        say(line)
    for note in notes_of(plan, [check_disk(plan, root), *fits]):
        say(note)
    folder = open_folder(resolved, root, say, fresh=args.fresh)
    with closing(folder):
        if has_other_hosts(hosts):
            with_shared_model(plan, root, say)
        freeze([plan], root)
        queue_job(folder, text, resolved.experiment.total_steps)
    return 0


def queue_job(folder: RunFolder, text: str, total_steps: int) -> None:
    """Submit the batch script `text` to Slurm, and print the job's ID and log path.

    Raises:
        UserError: If the submission fails.
    """
    root = folder.root
    folder.logs.mkdir(exist_ok=True)
    path = folder.logs / "job.sbatch"
    atomic.write_file(path, text)
    state = RunState.read(root)
    job_id = script.submit(path)
    state.begin(root, "submitted", job_id, total_steps, str(job_log(root, job_id)))
    state.write(root)
    print(f"job {state.job_id}\nlog {state.log}")
    say(f"follow it with: python -m executor status {state.job_id}")


def status(args: argparse.Namespace) -> int:
    """Print a run's status and progress, starting with its first error, if any."""
    root, job = find_run(args.run)
    state = RunState.read(root) if root else RunState("submitted", job_id=args.run)
    phase = phase_of(state, job, time.time())
    cause = str(UserError(cause_of_death(state, job, root))) if root and phase == "dead" else ""
    fleet = root and fleet_status(root, phase)
    saved = fleet.num_saved if fleet else version_reached(root / CHECKPOINTS) if root else 0
    plans, plan_rows = _read_plan_history(root, is_alive=phase in _ALIVE)
    if args.json:
        more = {
            "phase": phase,
            "cause": cause,
            "folder": root and str(root),
            "checkpoint": saved,
            "job_state": job and job.state,
            "plan": plans.in_force and dataclasses.asdict(plans.in_force),
            "plan_history": [dataclasses.asdict(entry) for entry in plans.entries],
        }
        print(
            json.dumps(
                dataclasses.asdict(state) | more | (dataclasses.asdict(fleet) if fleet else {}), indent=2
            )
        )
        return 0
    reason = f" ({job.reason})" if job and job.reason != "None" else ""
    rows = [
        ("first error", state.first_error),
        ("cause", cause),
        ("run", root),
        ("state", phase + ("" if state.exit_status is None else f" (exit status {state.exit_status})")),
        (
            "job",
            f"{job.job_id} {job.state}{reason}, requeued {job.num_requeues} times" if job else state.job_id,
        ),
        ("log", job.log if job else state.log),
        ("steps", root and f"{state.step} of {state.total_steps}, {saved} in the newest checkpoint"),
        *(("last step", describe_step(row)) for row in (read_curve(root / STEPS_FILE)[-1:] if root else ())),
        ("model", root / FINAL if root and phase == "done" and (root / FINAL).is_dir() else ""),
        ("progress", state.progress),
        *(("times", line) for line in state.prediction),
        *(("waiting" if phase in _ALIVE else "last wait", line) for line in state.waiting_for),
        *(fleet.rows() if fleet else ()),
        (
            "heartbeat",
            state.has_driver and f"{time.time() - state.heartbeat_at:.0f} s ago, from {state.host}",
        ),
        ("GPU-hours", root and f"{state.gpu_hours:,.2f}"),
        ("launch", _format_launch_time(state)),
        ("start-up", ", ".join(f"{name} {took_s:.1f} s" for name, took_s in state.start_times_s.items())),
        *plan_rows,
        *(("incident", line) for line in state.incidents),
    ]
    print("\n".join(f"{name:<12s} {text}" for name, text in rows if text))
    return 0


def _format_launch_time(state: RunState) -> str:
    """Format the time until a run's first turn, split into engine and trainer startup, and overhead.

    If the run stored no total, only the overhead is shown.
    """
    overhead_s, total_s = state.launch_overhead_s, state.first_turn_after_s
    if overhead_s is None:
        return ""
    if total_s is None:
        return f"{overhead_s:.1f} s of overhead, not counting the start of engines and trainer"
    return (
        f"first turn after {total_s:.1f} s: {total_s - overhead_s:.1f} s for engines and trainer to start, "
        f"{overhead_s:.1f} s of overhead"
    )


def _read_plan_history(root: Path | None, *, is_alive: bool) -> tuple[PlanFile, list[tuple[str, str]]]:
    """Return a run's history of GPU allocations, and (label, text) rows about it for the `status` command.

    The rows show the current allocation and the latest changes of each kind.
    """
    try:
        plans = PlanFile.read(root) if root else PlanFile()
        rows = [("plan", str(plans.in_force or ""))]
    except UserError as error:
        return PlanFile(), [("plan", str(error))]
    if not is_alive:  # A killed driver could not record the interruption.
        plans.interrupt()
    for i, entry in enumerate(plans.entries):
        if sum(later.kind == entry.kind for later in plans.entries[i:]) <= _ENTRIES_SHOWN:
            rows.append((entry.kind, str(entry)))
    return plans, rows


def stop(args: argparse.Namespace) -> int:
    """Stop a run without requeueing it, saving a checkpoint first unless `--now` is given."""
    root, job = find_run(args.run)
    if root is None:
        raise UserError(f"job {args.run}: no run of yours has begun in it; `scancel {args.run}` ends any job")
    say(stop_run(root, job, now=args.now))
    while (
        args.wait and phase_of(state := RunState.read(root), job, time.time()) in _ALIVE and state.has_driver
    ):
        time.sleep(_POLL_S)
    return 0
