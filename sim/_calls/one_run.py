"""One simulation, for `sim.run` and the verb `run`. It loads nothing of sweeps, which are slow to import."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from libra.config.resolve import Resolved
from libra.core.ids import EndReason
from libra.record.host import HostClock
from sim.runner.simulation import simulate
from sim.sweeps._removable import check_removable

_MAX_TWINS: Final = 4
"""Each twin takes as long as the run itself."""


def simulate_into(
    directory: Path, resolved: Resolved, *, fresh: bool, **options: Any
) -> tuple[EndReason, Mapping[str, float], list[str]]:
    """Return why the run ended, its figures, and what kept it from finishing. Raises UserError and PolicyError.

    fresh: replace a run that is there. options: those of `simulate`.
    """
    if fresh:
        check_removable(directory, "manifest.json")
    problems: list[str] = []
    reason, figures = simulate(
        resolved,
        directory,
        overwrite=fresh,
        host=HostClock().info,
        on_problem=problems.append,
        max_twins=_MAX_TWINS,
        **options,
    )
    return reason, figures, problems
