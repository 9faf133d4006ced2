"""Batch scripts: rendered from the site's options and a command, and handed to sbatch.

Guarantees that a script holds no value of the environment: the job gets that from sbatch (`--export=ALL`). No name
or path can leave its `#SBATCH` line and become shell text.
"""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from libra.core.errors import UserError
from libra.system.slurm._clusters import clusters_asked, store_cluster
from libra.system.slurm._options import quoted
from libra.system.slurm._pending import PendingReasons
from libra.system.slurm._variables import overriding_variables
from libra.system.slurm._waiting import NeverStarts
from libra.system.slurm.commands import ask, note, on_cluster
from libra.system.slurm.config import SlurmConfig
from libra.system.slurm.jobs import job_on

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")


def render(site: SlurmConfig, name: str, log: Path, options: Sequence[str], argv: Sequence[str]) -> str:
    """The script of a job that runs `argv` as its batch process, so that signals to the job reach it.

    log: may hold sbatch's patterns, such as `%j`. options: the job's own; the site's come later and so win.
    """
    named = {key: getattr(site, key) for key in ("account", "partition", "qos", "time", "exclude")}
    named["nodes" if isinstance(site.nodes, int) else "nodelist"] = site.nodes
    directives = [
        f"--job-name={quoted(_CONTROL.sub(' ', name).strip() or 'libra')}",
        f"--output={quoted(str(log))}",
        "--open-mode=append",
        "--export=ALL",
        *options,
        *(f"--{key}={value}" for key, value in named.items() if value),
        *site.options,
    ]
    for line in directives:
        if _CONTROL.search(line):
            raise UserError(f"{line!r} has a line break or control character; remove it", key="slurm")
    # No `set -u`: the scripts behind `module load` and `conda activate` read variables that are not set.
    body = ["set -eo pipefail", *site.prologue, f"exec {shlex.join(argv)}"]
    return "\n".join(["#!/bin/bash", *(f"#SBATCH {line}" for line in directives), *body, ""])


def check(site: SlurmConfig, script: str) -> None:
    """Raise UserError where Slurm would not take the script. Submits nothing."""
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
    """Queue the script; the job's id. Raises UserError, also after it has cancelled a job that can never start."""
    if ignored := overriding_variables(script.read_text(encoding="utf-8")):
        note(f"note: the job's own options apply, not {', '.join(ignored)}; slurm.options can change them")
    answer = ask(["sbatch", "--parsable", str(script)], without=ignored)
    job_id, _, cluster = answer.splitlines()[-1].partition(";")
    store_cluster(script.parent, job_id, cluster)
    try:
        PendingReasons(lambda _: None, cancels=True).of_job(job_on(cluster, job_id))
    except NeverStarts:
        raise
    except UserError:  # The job is queued, so its id must not be lost to an outage.
        pass
    return job_id
