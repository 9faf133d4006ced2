"""Slurm's own programs (sbatch, squeue, scancel, scontrol, sinfo), each run to its end.

Guarantees: a program that is missing, refuses or hangs is one UserError with its first words. Steps, which live as
long as an engine, are not run here (the executor's launchers do).
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Collection, Sequence

from libra.core._parts import Key
from libra.core.errors import UserError

TIMEOUT_S = 60.0
"""Slurm's clients wait for a busy controller by themselves for about this long."""


def is_here() -> bool:
    """Whether Slurm's clients are installed."""
    return shutil.which("sbatch") is not None


def on_cluster(cluster: str) -> list[str]:
    """Return the option that directs a client to a cluster, or none for ""."""
    return [f"--clusters={cluster}"] if cluster else []


def note(line: str) -> None:
    """Tell the user something about a job."""
    sys.stderr.write(f"{line}\n")


def ask(
    argv: Sequence[str],
    *,
    stdin: str = "",
    timeout_s: float = TIMEOUT_S,
    without: Collection[str] = (),
) -> str:
    """What the program prints, without the last line end and the headings of clusters. without: variables.

    Raises UserError where it is not installed, ends with another status than 0, or takes longer than `timeout_s`.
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
        words = (done.stderr or done.stdout).strip().splitlines()
        said = words[0].removeprefix(f"{argv[0]}: ").removeprefix("error: ") if words else "it said nothing"
        fix = "; is Slurm's controller up? `scontrol ping` tells" if "Unable to contact" in said else ""
        raise UserError(f"{argv[0]} ended with status {done.returncode}: {said}{fix}")
    return re.sub(r"(?m)^CLUSTER: \S+\n", "", done.stdout).rstrip("\n")


def _environment(program: str, without: Collection[str]) -> dict[str, str]:
    """Without a user's filters, which would hide jobs and steps, and with times in seconds since the epoch."""
    own = {name: value for name, value in os.environ.items() if name not in without}  # noqa: TID251
    if program == "sbatch":  # hands its environment on to the job
        return own
    kept = {
        name: value for name, value in own.items() if not name.startswith(("SQUEUE_", "SCANCEL_", "SINFO_"))
    }
    return kept | {"SLURM_TIME_FORMAT": "%s"}
