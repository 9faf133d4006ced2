"""Renders Slurm batch scripts from the site's options and a command, and submits them.

Scripts never contain environment values, which the job inherits through `--export=ALL`. No name or path can
escape its `#SBATCH` line and run as shell code.

`SBATCH_*` environment variables override the script, so Libra unsets the conflicting ones when it calls sbatch.
"""

import os
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.system.slurm.commands import ask, clusters_asked, on_cluster, store_cluster
from libra.system.slurm.config import (
    GPU_OPTIONS,
    MEMORY_OPTIONS,
    SlurmConfig,
    names_gpu,
    parse_options,
    quoted,
)
from libra.system.slurm.jobs import NeverStarts, PendingReasons, job_on

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")

_IRREGULAR: Final = {
    "SBATCH_ARRAY_INX": "--array",
    "SBATCH_BURST_BUFFER": "--bb",
    "SBATCH_CPU_FREQ_REQ": "--cpu-freq",
    "SBATCH_MEM_PER_NODE": "--mem",
    "SBATCH_REQ_SWITCH": "--switches",
    "SBATCH_TIMELIMIT": "--time",
    "SBATCH_WAIT4SWITCH": "--switches",
    "SLURM_CLUSTERS": "--clusters",
    "SLURM_HINT": "--hint",
}
"""Exceptions to the rule that `SBATCH_A_B` sets `--a-b` (see INPUT ENVIRONMENT VARIABLES in `man sbatch`)."""
_EXCLUSIVE_GROUPS: Final = (MEMORY_OPTIONS, ("--requeue", "--no-requeue"), ("--clusters", "--cluster"))
"""Groups of sbatch options that control the same setting."""
_SCRIPT_ONLY_OPTIONS: Final = (*GPU_OPTIONS, "--array", "--error", "--exclusive", "--wait")
"""Options that a script omits deliberately, so the environment must not add them."""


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
        text = f"the job's own options apply, not {', '.join(ignored)}"
        say([Finding.note("own_options", text, "slurm.options can change them")])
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


def overriding_variables(script: str) -> list[str]:
    """Return the names of the environment variables that would override the script's sbatch options."""
    given: set[str] = set()
    for line in re.findall(r"^#SBATCH (.*)", script, re.MULTILINE):
        with suppress(ValueError):  # sbatch itself reports an unclosed quote.
            given |= {each.name for each in parse_options([line])}
    decided = given.union(
        _SCRIPT_ONLY_OPTIONS, *(group for group in _EXCLUSIVE_GROUPS if given.intersection(group))
    )
    return sorted(
        name
        for name, value in os.environ.items()  # noqa: TID251
        if (option := _option_of(name)) and (option in decided or names_gpu(option, value))
    )


def _option_of(variable: str) -> str:
    if variable in _IRREGULAR or not variable.startswith("SBATCH_"):
        return _IRREGULAR.get(variable, "")
    return "--" + variable.removeprefix("SBATCH_").lower().replace("_", "-")
