"""The capabilities of each `executor.launcher` value.

Other modules query these instead of comparing launcher names.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class LauncherAbilities:
    """The capabilities of a job launcher (`executor.launcher`).

    Attributes:
        starts_engines: Whether the run starts its own engines instead of using `executor.engines.endpoints`.
        spans_nodes: Whether processes run on several machines. Otherwise one machine has all the GPUs.
        needs_allocation: Whether the run is inside a scheduler job, which the `slurm:` block configures.
    """

    starts_engines: bool = True
    spans_nodes: bool = False
    needs_allocation: bool = False


LAUNCHERS: Final = {
    "local": LauncherAbilities(),
    "slurm": LauncherAbilities(spans_nodes=True, needs_allocation=True),
    "static": LauncherAbilities(starts_engines=False),
}


def abilities_of(launcher: object) -> LauncherAbilities:
    """Return a launcher's capabilities, or the default launcher's if the name is missing or invalid.

    The name need not have been validated yet.
    """
    return LAUNCHERS.get(str(launcher), LauncherAbilities())
