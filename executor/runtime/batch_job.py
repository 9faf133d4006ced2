"""Slurm support for a run: batch scripts, exclusive use of the run folder, and requeuing."""

import json
import math
import os
import re
import shlex
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from executor.startup.checks.memory import host_parts_gib
from executor.startup.plan import RunPlan
from executor.startup.submission_copies import submitted_folder
from executor.storage.checkpoints import version_reached
from executor.storage.run_folder import CHECKPOINTS, write_json
from executor.storage.run_state import Exit, RunState
from libra.config.schema import ClusterConfig
from libra.core.errors import ANOTHER_OUT, OUT, Option, UserError
from libra.system.slurm import commands, script
from libra.system.slurm.commands import stored_cluster
from libra.system.slurm.config import MEMORY_OPTIONS, SlurmConfig, for_sbatch, option_values
from libra.system.slurm.jobs import Job, find_job, job_on
from libra.usercode.shadowing import module_command

ERROR_FILE = "error.pickle"
"""The name of the file to which the Slurm job of `check --submit` writes its error."""
ACTIVE_PHASES = ("queued", "starting", "running", "saving", "suspended")
"""The results of `phase_of` for a run that has a live driver or Slurm job."""
_ENDED_PHASES = ("done", "stopped", "failed")
_CHECK_S = 900

_CORES_PER_GPU: Final = 4
"""The CPU cores per GPU: three for a TP 1 engine's busy processes, and one for a colocated trainer rank."""
_MEMORY_MARGIN: Final = 1.5
"""A factor on the host memory estimate, which omits the driver, its data and its tools."""
_CORES: Final = ("--cpus-per-task", "-c", "--cpus-per-gpu")
_GPUS_PER_NODE: Final = ("--gpus-per-node", "--gpus-per-task")


def job_log(root: Path, job_id: str = "%j") -> Path:
    """Return the path of a submitted run's Slurm log."""
    return root.resolve() / "logs" / f"slurm-{job_id}.log"


def log_of(job: Job, root: Path) -> str:
    """Return the path of the log of the run's Slurm job.

    If the path has a literal `%`, scontrol misreports it, so the path that Libra requested is used instead.
    """
    is_misreported = "%" in job.log and "%" in str(root.resolve())
    return str(job_log(root, job.job_id)) if is_misreported else job.log


def job_script(
    plan: RunPlan,
    experiment: Path,
    root: Path,
    sets: Sequence[str],
    *,
    name: str = "",
    cluster: ClusterConfig | None = None,
    cell: str | None = None,
    plans: Sequence[RunPlan] = (),
    frozen: bool = False,
) -> str:
    """Return the sbatch script for a run.

    The job runs in the current directory, so relative paths stay valid. Only a fleet (pipelines sharing GPUs)
    passes `name`, `cluster` and `plans`.

    Args:
        sets: The `--set` config overrides.
        cell: The sweep variant to train, if any.
        frozen: Make the job read copies of the config and user code taken at submission.
    """
    site, cluster = plan.slurm, cluster or plan.resolved.experiment.cluster
    margin_s = min(site.checkpoint_margin_s, site.time_s // 4 or site.checkpoint_margin_s)
    options, site = _node_options(plans or [plan], site, cluster, root)
    options += [
        "--no-kill",
        "--requeue" if site.max_requeues else "--no-requeue",
        f"--signal=B:USR1@{margin_s}",
    ]
    argv = _command("run", experiment, root, sets, cell)
    if frozen:
        argv += ["--as-submitted", str(submitted_folder(root))]
    return script.render(site, name or plan.resolved.experiment.name, job_log(root), options, argv)


def check_script(plan: RunPlan, experiment: Path, root: Path, sets: Sequence[str], cell: str | None) -> str:
    """Return the sbatch script for a short job that runs `check` on the nodes that the run would request."""
    argv = _command("check", experiment, root, sets, cell)
    argv.insert(argv.index("check", 1), f"--error-file={root.resolve() / ERROR_FILE}")
    return short_script(plan, f"check {plan.resolved.experiment.name}", root, argv, _CHECK_S)


def short_script(plan: RunPlan, name: str, root: Path, argv: Sequence[str], limit_s: int) -> str:
    """Return an sbatch script that runs `argv` once on the plan's nodes, for at most `limit_s`."""
    site = plan.slurm
    if not 0 < site.time_s <= limit_s:
        site = replace(site, time=time.strftime("%H:%M:%S", time.gmtime(limit_s)))
    options, site = _node_options([plan], site, plan.resolved.experiment.cluster, root)
    return script.render(site, name, job_log(root), [*options, "--no-requeue"], argv)


def _node_options(
    plans: Sequence[RunPlan], site: SlurmConfig, cluster: ClusterConfig, root: Path
) -> tuple[list[str], SlurmConfig]:
    """Return the sbatch options that request the run's nodes, and an updated Slurm config.

    Options that must come after the user's options are appended to the returned config instead.
    """
    if isinstance(site.nodes, int) and site.nodes < cluster.num_nodes:
        raise UserError(
            f"{site.nodes} are fewer than cluster.num_nodes; give {cluster.num_nodes} or more",
            key="slurm.nodes",
        )
    if set("\\'\n") & set(str(root.resolve())):
        raise UserError(
            f"sbatch cannot write to {shlex.quote(str(root))}; use a path without \\ and '", place=OUT
        )
    before, after = gpus(site.options, cluster.gpus_per_node) if plans[0].layout.on_gpus else ([], [])
    options = [] if isinstance(site.nodes, int) else [f"--nodes={cluster.num_nodes}"]
    options += ["--ntasks-per-node=1", *before, *_cores_and_memory(plans, cluster.gpus_per_node)]
    if plans[0].layout.on_gpus and "--exclusive" not in (*options, *site.options):
        # Before Slurm 26.05.3, an `srun --overlap` step lacks the GPUs of a socket on which the job has no
        # cores (SchedMD's ticket 24862).
        options.append("--gres-flags=enforce-binding")
    return options, replace(site, options=(*for_sbatch(site.options), *after))


def _command(
    subcommand: str, experiment: Path, root: Path, sets: Sequence[str], cell: str | None
) -> list[str]:
    argv = module_command(sys.executable, "executor")
    argv += [subcommand, str(experiment.resolve()), "--launcher", "slurm"]
    argv += ["--out", str(root.resolve()), *(word for value in sets for word in ("--set", value))]
    return argv if cell is None else [*argv, "--cell", cell]


def job_of(state: RunState, root: Path | None = None) -> Job | None:
    """Return the run's Slurm job, or None if it has none or Slurm is unavailable. Raises UserError.

    Args:
        root: The run folder, which records whether the job went to another cluster.
    """
    cluster = stored_cluster(job_log(root).parent, state.job_id) if root else ""
    job = job_on(cluster, state.job_id) if state.job_id and commands.is_here() else None
    return replace(job, log=log_of(job, root)) if job and root else job


def phase_of(state: RunState, job: Job | None, now: float) -> str:
    """Return the run's phase, such as `queued`, `running` or `dead`.

    Slurm's job state or a missing heartbeat overrides the stored phase.
    """
    if job is not None and job.state == "PENDING":
        return "queued"
    if job is not None and job.state in ("SUSPENDED", "STOPPED") and state.phase not in _ENDED_PHASES:
        return "suspended"
    if state.phase in ("submitted", "requeued"):
        return "dead" if job is None or job.has_ended else "starting"
    if state.has_driver and ((job is not None and job.has_ended) or state.driver_is_gone(now)):
        return "dead"
    return state.phase


def refuse_if_taken(root: Path, own_job_id: str = "") -> None:
    """Raise UserError if another queued or running job or driver owns the run folder.

    The folder's lock is not enough: a queued job has none, and many file systems hide it from other hosts.
    """
    state = RunState.read(root)
    if own_job_id and state.job_id == own_job_id:
        return
    job = job_of(state, root)
    if phase_of(state, job, time.time()) in ACTIVE_PHASES:
        who = f"job {job.job_id} is {job.state}" if job else f"a driver on {state.host} is at work"
        stop = Option(
            "`python -m executor stop` it",
            f"executor.reopen({str(root)!r}) returns it, to wait() or cancel()",
        )
        raise UserError(f"{who} for this run", place=root, fix=(stop, ", or ", ANOTHER_OUT))


@contextmanager
def refusals_kept(root: Path | None) -> Iterator[None]:
    """Record a `UserError` raised in the block in the run's status file, then re-raise it.

    This lets the `status` command show why a submitted run was rejected at the start of its Slurm job, before
    it has a supervisor to record that.
    """
    try:
        yield
    except UserError as error:
        state = RunState.read(root) if root else RunState()
        if (
            root
            and state.job_id == os.environ.get("SLURM_JOB_ID")
            and state.phase in ("submitted", "requeued")
        ):
            with suppress(OSError):
                replace(state, phase="failed", exit_status=int(Exit.REFUSED), first_error=str(error)).write(
                    root
                )
        raise


def time_left_s() -> float:
    """Return the seconds until Slurm kills the job that this process runs in, or infinity if that is unknown."""
    with suppress(UserError):
        job = find_job(job_id) if (job_id := os.environ.get("SLURM_JOB_ID")) else None
        if job and job.state == "RUNNING" and job.ends_at:
            return job.ends_at - time.time()
        if job and job.state == "COMPLETING":  # It is cancelled or requeued, and has been sent SIGTERM.
            kill_wait = re.search(r"(?m)^KillWait\s*= (\d+)", commands.ask(["scontrol", "show", "config"]))
            return min(job.ends_at - time.time(), 0) + int(kill_wait[1]) if kill_wait and job.ends_at else 0.0
    return math.inf


def requeue(job: Job) -> None:
    """Requeue this process's own Slurm job, which makes Slurm terminate it. Raises UserError."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # scontrol inherits this, so it survives to reply.
    commands.ask(["scontrol", "requeue", job.job_id])


def _cores_and_memory(plans: Sequence[RunPlan], gpus_per_node: int) -> list[str]:
    """Return the sbatch options for the cores and memory that `slurm.options` leaves unset.

    If both are unset, request whole nodes, because Slurm's default is one core per node and memory to match.
    """
    given = plans[0].slurm.options
    has_cores, has_memory = option_values(given, *_CORES), option_values(given, *MEMORY_OPTIONS)
    if not has_cores and not has_memory:
        return ["--exclusive", "--mem=0"]
    if not has_memory:
        needed_gib = sum(
            max(sum(host_parts_gib(plan, node).values()) for node in plan.layout.used_nodes) for plan in plans
        )
        return [f"--mem={math.ceil(_MEMORY_MARGIN * needed_gib)}G"]
    return (
        [] if has_cores or "--exclusive" in given else [f"--cpus-per-task={_CORES_PER_GPU * gpus_per_node}"]
    )


def gpus(given: Sequence[str], gpus_per_node: int) -> tuple[list[str], list[str]]:
    """Return the sbatch GPU options to place before and after the user's options, `given`.

    They request `gpus_per_node` GPUs on each node, and are empty if `given` already requests GPUs.

    Raises:
        UserError: If `given` requests fewer than `gpus_per_node` GPUs.
    """
    gres = option_values(given, "--gres")[-1:]  # Slurm uses only the last `--gres`.
    listed = [each for value in gres for each in value.split(",") if re.match(r"(gres[:/])?gpu\b", each)]
    listed += [each for value in option_values(given, *_GPUS_PER_NODE)[-1:] for each in value.split(",")]
    counts = [each.rpartition(":")[2] for each in listed]
    if listed and (total := sum(int(each) if each.isdecimal() else 1 for each in counts)) < gpus_per_node:
        raise UserError(
            f"{','.join(listed)} gives each node {total} GPUs, and cluster.gpus_per_node is {gpus_per_node}; "
            "ask for that many, or configure fewer",
            key="slurm.options",
        )
    if listed or option_values(given, "--gpus", "-G", "--gpus-per-socket"):
        return [], []
    if gres and gres[0] != "none":
        return [], [f"--gres={gres[0]},gpu:{gpus_per_node}"]
    return ([], [f"--gres=gpu:{gpus_per_node}"]) if gres else ([f"--gres=gpu:{gpus_per_node}"], [])


def requeues_without_progress(root: Path, job_id: str, num_requeues: int) -> int:
    """Return how many consecutive times the Slurm job was requeued without a new checkpoint.

    Call this at the start of each allocation, because a killed allocation cannot record its own progress.
    """
    file = root / "logs" / "requeues.json"
    folders = (root / CHECKPOINTS, *root.glob(f"pipelines/*/{CHECKPOINTS}"))
    saved_steps = sum(map(version_reached, folders))
    with suppress(OSError, ValueError, TypeError, KeyError):
        noted = json.loads(file.read_bytes())
        if noted["job_id"] == job_id and noted["saved_steps"] >= saved_steps:
            return max(0, num_requeues - noted["num_requeues"])
    if not saved_steps:
        return num_requeues
    with suppress(OSError):
        write_json(file, {"job_id": job_id, "saved_steps": saved_steps, "num_requeues": num_requeues})
    return 0
