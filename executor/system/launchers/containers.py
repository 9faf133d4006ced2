"""Runs a Slurm step's program in a container, through pyxis or a command prefix such as Apptainer.

Either way, the image's environment variables override the host's unless these are passed to the runtime
explicitly. Otherwise an image's PYTHONPATH or NCCL_SOCKET_IFNAME would replace the run's.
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
from libra.system.slurm.config import SlurmConfig, for_containers, option_values

_ENV_PREFIXES: Final = {"apptainer": "APPTAINERENV_", "singularity": "SINGULARITYENV_"}
_SHELL_CHARACTERS: Final = re.compile(r"""[$`"\\]""")
"""Characters that Apptainer would pass to a shell for evaluation in an `APPTAINERENV_` value."""


@dataclass(frozen=True, slots=True)
class StepCommand:
    """The extra srun options, command line and additional environment variables of a Slurm step."""

    options: list[str]
    argv: list[str]
    env: Mapping[str, str]


def uses_container(site: SlurmConfig) -> bool:
    """Return whether the engines and trainer ranks run in a container."""
    return bool(site.container or for_containers(site.options))


def step_command(site: SlurmConfig, program: Program, shared: Mapping[str, str], python: str) -> StepCommand:
    """Build the command that runs `program` as a Slurm step, inside a container if one is configured.

    Args:
        shared: The variables that Libra sets for every step on the node.
        python: A Python interpreter inside the container.
    """
    as_task = ["-P", "-m", task.__name__, json.dumps(program.gpus)]
    given = {**program.env, task.IGNORES_SIGTERM: "1"} if program.outlives_notice else program.env
    if not uses_container(site):
        return StepCommand([], [sys.executable, *as_task, *program.argv], given)
    env = {**shared, **given}
    own = {OWN_TMPDIR: ""}  # A container may not see a temporary folder created outside it.
    if pyxis := for_containers(site.options):
        names = [*option_values(site.options, "--container-env"), *env, *task.DEVICE_VARIABLES]
        options = [*pyxis, f"--container-env={','.join(names)}"]
        return StepCommand(options, [python, *as_task, *program.argv], env | own)
    if prefix := _ENV_PREFIXES.get(Path(site.container[0]).name):
        own |= {prefix + name: value for name, value in env.items() if not _SHELL_CHARACTERS.search(value)}
        own[task.ENV_PREFIX] = prefix
    return StepCommand([], [sys.executable, *as_task, *site.container, *program.argv], env | own)
