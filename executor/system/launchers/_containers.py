"""Puts the program of a Slurm step into the site's container: by a command prefix such as Apptainer's, or by pyxis.

In both, a variable that the image sets wins over the host's, unless it is named to the runtime. An image's own
PYTHONPATH or NCCL_SOCKET_IFNAME would otherwise replace the run's.
"""

import json
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from executor.system.launchers import task
from executor.system.launchers.base import Program
from executor.system.launchers.guard import OWN_TMPDIR
from libra.system.slurm._options import for_containers, option_values
from libra.system.slurm.config import SlurmConfig

_ENV_PREFIXES: Final = {"apptainer": "APPTAINERENV_", "singularity": "SINGULARITYENV_"}
_EVALUATED: Final = re.compile(r"""[$`"\\]""")
"""Apptainer would hand a prefixed value with one of these to a shell."""


@dataclass(frozen=True, slots=True)
class StepCommand:
    """options: for srun. argv: its task. env: added to what the step inherits."""

    options: list[str]
    argv: list[str]
    env: Mapping[str, str]


def uses_container(site: SlurmConfig) -> bool:
    """Return whether engines and ranks run in a container."""
    return bool(site.container or for_containers(site.options))


def step_command(site: SlurmConfig, program: Program, shared: Mapping[str, str], python: str) -> StepCommand:
    """shared: variables that Libra sets for every step of the node. python: an interpreter inside the container."""
    as_task = ["-P", "-m", task.__name__, json.dumps(program.gpus)]
    if not uses_container(site):
        return StepCommand([], [sys.executable, *as_task, *program.argv], program.env)
    env = {**shared, **program.env}
    own = {OWN_TMPDIR: ""}  # A container may not see a temporary folder that was made outside it.
    if pyxis := for_containers(site.options):
        names = [*option_values(site.options, "--container-env"), *env, *task.DEVICE_VARIABLES]
        options = [*pyxis, f"--container-env={','.join(names)}"]
        return StepCommand(options, [python, *as_task, *program.argv], env | own)
    if prefix := _ENV_PREFIXES.get(Path(site.container[0]).name):
        own |= {prefix + name: value for name, value in env.items() if not _EVALUATED.search(value)}
        own[task.ENV_PREFIX] = prefix
    return StepCommand([], [sys.executable, *as_task, *site.container, *program.argv], env | own)
