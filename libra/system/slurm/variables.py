"""Finds the `SBATCH_*` environment variables that would override a batch script's options.

sbatch lets these variables take precedence over the script, so Libra unsets them when it calls sbatch.
"""

import os
import re
from contextlib import suppress
from typing import Final

from libra.system.slurm.options import GPU_OPTIONS, MEMORY_OPTIONS, names_gpu, parse_options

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
