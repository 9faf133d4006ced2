"""Runs Slurm's client commands (sbatch, squeue, scancel, scontrol, sinfo) to completion.

A missing, failing or hanging command raises a `UserError`, which quotes its error message on one line.
Job steps, which last as long as an engine, are run by the executor's launchers instead.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from libra.core.errors import Key, UserError
from libra.system import atomic
from libra.system.slurm.config import option_values

TIMEOUT_S = 60.0
"""The timeout for a Slurm command. Slurm's clients wait about this long for a busy controller."""
_FRAME = " \t=*#|"
_MAX_LINES = 12

CLUSTER_FILE: Final = "job.cluster"
"""The file next to a batch script that stores sbatch's output, `ID;CLUSTER`, if the job went to a named cluster."""


def is_here() -> bool:
    """Return whether Slurm's client commands are installed."""
    return shutil.which("sbatch") is not None


def on_cluster(cluster: str) -> list[str]:
    """Return the `--clusters` argument for a Slurm command, or no arguments if `cluster` is ""."""
    return [f"--clusters={cluster}"] if cluster else []


def note(line: str) -> None:
    """Print a one-line message for the user to stderr."""
    sys.stderr.write(f"{line}\n")


def ask(
    argv: Sequence[str],
    *,
    stdin: str = "",
    timeout_s: float = TIMEOUT_S,
    without: Collection[str] = (),
) -> str:
    """Run a Slurm command and return its stdout, without trailing newlines or `CLUSTER:` headings.

    Args:
        without: Environment variables to unset.

    Raises:
        UserError: If the command is missing, fails or exceeds `timeout_s`.
    """
    try:
        done = subprocess.run(
            list(argv),
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            env=_environment(argv[0], without),
            input=stdin,
        )
    except FileNotFoundError:
        raise UserError(
            f"{argv[0]}: no such program",
            fix=("install Slurm's clients, or run without Slurm (", Key("executor.launcher"), ": local)"),
        ) from None
    except subprocess.TimeoutExpired:
        raise UserError(f"{argv[0]}: no answer within {timeout_s:.0f} s; is Slurm's controller up?") from None
    if done.returncode:
        message = _reason(argv[0], done.stderr or done.stdout)
        fix = "; is Slurm's controller up? `scontrol ping` tells" if "Unable to contact" in message else ""
        raise UserError(f"{argv[0]} ended with status {done.returncode}: {message}{fix}")
    return re.sub(r"(?m)^CLUSTER: \S+\n", "", done.stdout).rstrip("\n")


def _reason(program: str, output: str) -> str:
    """Join a failed command's output into one line, without prefixes, decorative borders and repeated lines.

    A site's submit plugin prints its notices and its own reason first, and Slurm's reason comes last. So a
    long message keeps its end.
    """
    lines = (
        line.removeprefix(f"{program}: ").removeprefix("error: ").strip(_FRAME)
        for line in output.splitlines()
    )
    kept = list(dict.fromkeys(line for line in lines if any(map(str.isalnum, line))))
    shown = ["...", *kept[-_MAX_LINES:]] if len(kept) > _MAX_LINES else kept
    return "; ".join(shown) or "it said nothing"


def _environment(program: str, without: Collection[str]) -> dict[str, str]:
    """Return the environment for a Slurm command.

    Commands other than sbatch get Unix timestamps, and lose the user's filter variables (such as `SQUEUE_*`),
    which would hide jobs and steps.
    """
    own = {name: value for name, value in os.environ.items() if name not in without}  # noqa: TID251
    if program == "sbatch":  # sbatch passes its environment on to the job.
        return own
    kept = {
        name: value for name, value in own.items() if not name.startswith(("SQUEUE_", "SCANCEL_", "SINFO_"))
    }
    return kept | {"SLURM_TIME_FORMAT": "%s"}


def clusters_asked(options: Sequence[str]) -> str:
    """Return the comma-separated clusters that sbatch will choose from, or "" for the local cluster."""
    from_shell = os.environ.get("SBATCH_CLUSTERS", "")  # noqa: TID251
    return [from_shell, *option_values(options, "--clusters", "--cluster")][-1]


def store_cluster(folder: Path, job_id: str, cluster: str) -> None:
    """Record the cluster to which the batch script in `folder` was last submitted."""
    if cluster:
        atomic.write_file(folder / CLUSTER_FILE, f"{job_id};{cluster}\n")
    else:
        (folder / CLUSTER_FILE).unlink(missing_ok=True)


def stored_cluster(folder: Path, job_id: str | None = None) -> str:
    """Return the cluster to which the batch script in `folder` was last submitted.

    The result is "" for the local cluster, or if `job_id` does not match that submission.
    """
    try:
        stored_id, _, cluster = (folder / CLUSTER_FILE).read_text(encoding="utf-8").strip().partition(";")
    except OSError:
        return ""
    return cluster if job_id in (None, stored_id) else ""
