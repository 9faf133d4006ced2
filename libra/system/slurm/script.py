"""Renders Slurm batch scripts from the site's options and a command, and submits them.

Scripts never contain environment values, which the job inherits through `--export=ALL`. No name or path can
escape its `#SBATCH` line and run as shell code.
"""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from libra.core.errors import UserError
from libra.system.slurm.clusters import clusters_asked, store_cluster
from libra.system.slurm.commands import ask, note, on_cluster
from libra.system.slurm.config import SlurmConfig
from libra.system.slurm.jobs import job_on
from libra.system.slurm.options import quoted
from libra.system.slurm.pending import PendingReasons
from libra.system.slurm.variables import overriding_variables
from libra.system.slurm.waiting import NeverStarts

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")


def render(site: SlurmConfig, name: str, log: Path, options: Sequence[str], argv: Sequence[str]) -> str:
    """Return a batch script that `exec`s `argv`, so that the command receives the job's signals.

    Args:
        log: The output file. Its name may contain sbatch patterns such as `%j`, and its folder is plain text.
        options: Job-specific sbatch options. The site's options override them.
    """
    named = {key: getattr(site, key) for key in ("account", "partition", "qos", "time", "exclude")}
    named["nodes" if isinstance(site.nodes, int) else "nodelist"] = site.nodes
    output = Path(str(log.parent).replace("%", "%%"), log.name)
    directives = [
        f"--job-name={quoted(_CONTROL.sub(' ', name).strip() or 'libra')}",
        f"--output={quoted(str(output))}",
        "--open-mode=append",
        "--export=ALL",
        *options,
        *(f"--{key}={value}" for key, value in named.items() if value),
        *site.options,
    ]
    for line in directives:
        if _CONTROL.search(line):
            raise UserError(f"{line!r} has a line break or control character; remove it", key="slurm")
    # Omit `set -u`, because `module load` and `conda activate` read unset variables.
    body = ["set -eo pipefail", *site.prologue, f"exec {shlex.join(argv)}"]
    return "\n".join(["#!/bin/bash", *(f"#SBATCH {line}" for line in directives), *body, ""])


def check(site: SlurmConfig, script: str) -> None:
    """Raise `UserError` if Slurm would reject the script, without submitting it."""
    if site.partition:
        where = on_cluster(clusters_asked(site.options))
        known = sorted(set(ask(["sinfo", *where, "--all", "--noheader", "--format=%R"]).split()))
        for name in site.partition.split(","):
            if name not in known:
                raise UserError(
                    f"there is no partition {name}; use one of {', '.join(known)}", key="slurm.partition"
                )
    try:
        ask(["sbatch", "--test-only"], stdin=script, without=overriding_variables(script))
    except UserError as error:
        raise UserError(
            (error, "; compare the sections cluster and slurm with `sinfo`"), key="slurm"
        ) from None


def submit(script: Path) -> str:
    """Submit a batch script and return the job id.

    Raises:
        UserError: If sbatch fails, or if the job can never start, in which case it is cancelled.
    """
    if ignored := overriding_variables(script.read_text(encoding="utf-8")):
        note(f"note: the job's own options apply, not {', '.join(ignored)}; slurm.options can change them")
    answer = ask(["sbatch", "--parsable", str(script)], without=ignored)
    job_id, _, cluster = answer.splitlines()[-1].partition(";")
    store_cluster(script.parent, job_id, cluster)
    try:
        PendingReasons(lambda _: None, cancels=True).of_job(job_on(cluster, job_id))
    except NeverStarts:
        raise
    except UserError:  # The job is already queued, so return its id even if Slurm is unreachable.
        pass
    return job_id
